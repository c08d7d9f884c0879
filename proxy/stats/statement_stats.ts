/** The bounded store of statistics per normalized statement, user and database. */

import type { PrepareOutcome } from "../../core/base/prepare_outcomes.ts";
import type { RouteReason } from "../../core/reports/view/route_reasons.ts";
import type { StatementView } from "../../core/reports/view/view.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import {
  type Fingerprint,
  fingerprintOf,
  unparsableFingerprint,
} from "../../core/sql/syntax/fingerprint.ts";
import { forDisplay } from "../../core/wire/encodings.ts";

export const STATEMENTS_MAX = 5000;
/** Evicting many entries at once amortizes the sort. */
const EVICTED_COUNT = 500;
/** Applied at each eviction, so that statements that are no longer used eventually leave. */
const USAGE_DECAY = 0.95;
const FUNCTIONS_MAX = 16;

type Normalized = Pick<StatementView, "id" | "query" | "isRead" | "isPreparable" | "functions">;

export type CompletedCall = {
  /** Read only for a new analysis, since it may have to be decoded. */
  readonly sql: string;
  readonly hasFailed: boolean;
  /** A further fetch from a portal, or a failed implicit commit. It adds no call. */
  readonly isContinuation: boolean;
  /** A Parse, Bind or Describe without an Execute. It adds a call only if it fails. */
  readonly prepares: boolean;
  readonly prepareOutcome: PrepareOutcome | undefined;
  readonly servedBy: "primary" | "standby" | "cache" | undefined;
  readonly reason: RouteReason | undefined;
};

export const ownerKey = (database: string, user: string): string => [database, user].join("\0");

/** The ID and text under which a statement is counted, and can be blocked. */
export const statementFingerprint = (analysis: StatementAnalysis, sql: string): Fingerprint =>
  analysis.reason === "unparsable"
    ? unparsableFingerprint
    : fingerprintOf(sql, analysis.isAnalysed);

/** Whether `auto_prepare` considers this kind of statement. */
export function isPreparable(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, readTables } = analysis;
  if (multiStatement) return false;
  if (statement.kind === "write") return statement.verb !== "merge";
  return statement.kind === "select" && readTables.length > 0;
}

class Entry {
  readonly owner: string;
  readonly normalized: Normalized;
  usage = 0;
  calls = 0;
  errors = 0;
  totalMs = 0;
  maxMs = 0;
  waitMs = 0;
  standbyCalls = 0;
  cachedCalls = 0;
  preparedCalls = 0;
  cacheFullCalls = 0;
  prepareReason: StatementView["prepareReason"];
  readonly primaryReasons: StatementView["primaryReasons"] = {};

  constructor(owner: string, normalized: Normalized) {
    this.owner = owner;
    this.normalized = normalized;
  }

  add(call: CompletedCall, elapsedMs: number, waitMs: number): void {
    this.totalMs += elapsedMs;
    this.waitMs += waitMs;
    if (elapsedMs > this.maxMs) this.maxMs = elapsedMs;
    if (call.hasFailed) this.errors++;
    else if (call.prepares) return;
    // A reset may have removed the start of the call.
    if (call.isContinuation && this.calls > 0) return;
    this.calls++;
    this.usage++;
    const { prepareOutcome, servedBy, reason } = call;
    if (prepareOutcome !== undefined) this.#addOutcome(prepareOutcome);
    if (servedBy === "cache") this.cachedCalls++;
    else if (servedBy === "standby") this.standbyCalls++;
    else if (reason !== undefined)
      this.primaryReasons[reason] = (this.primaryReasons[reason] ?? 0) + 1;
  }

  #addOutcome(outcome: PrepareOutcome): void {
    if (outcome === "prepared" || outcome === "prepared_by_client") this.preparedCalls++;
    else if (outcome === "cache_full") this.cacheFullCalls++;
    if (outcome === "cached") this.prepareReason ??= outcome;
    else if (outcome !== "prepared") this.prepareReason = outcome;
  }
}

export class StatementStats {
  /** The parser shares an analysis between queries that differ only in constants. */
  readonly #normalized = new WeakMap<StatementAnalysis, Normalized>();
  /** By `ownerKey`, then by id. */
  readonly #owners = new Map<string, Map<string, Entry>>();
  #size = 0;

  record(
    owner: string,
    analysis: StatementAnalysis,
    call: CompletedCall,
    elapsedMs: number,
    waitMs: number,
  ): void {
    const normalized = this.#normalized.get(analysis) ?? this.#normalize(analysis, call.sql);
    const entry = this.#owners.get(owner)?.get(normalized.id) ?? this.#insert(owner, normalized);
    entry.add(call, elapsedMs, waitMs);
  }

  view(): readonly StatementView[] {
    return this.#entries().map(({ owner, normalized, usage: _, primaryReasons, ...counters }) => {
      const [database = "", user = ""] = owner.split("\0");
      return { database, user, ...normalized, ...counters, primaryReasons: { ...primaryReasons } };
    });
  }

  reset(): void {
    this.#owners.clear();
    this.#size = 0;
  }

  #normalize(analysis: StatementAnalysis, sql: string): Normalized {
    const { reason, isAnalysed, readBits, laterWrites, calledFunctions } = analysis;
    const isUnparsable = reason === "unparsable";
    const { id, query } = statementFingerprint(analysis, sql);
    const names = (isAnalysed && !isUnparsable ? calledFunctions : []).map(({ schema, name }) =>
      forDisplay(schema === undefined ? name : `${schema}.${name}`),
    );
    const functions = [...new Set(names)].slice(0, FUNCTIONS_MAX);
    const isRead = readBits !== 0 && !laterWrites;
    const normalized = { id, query, isRead, isPreparable: isPreparable(analysis), functions };
    if (isAnalysed) this.#normalized.set(analysis, normalized);
    return normalized;
  }

  #insert(owner: string, normalized: Normalized): Entry {
    if (this.#size >= STATEMENTS_MAX) this.#evict();
    const entry = new Entry(owner, normalized);
    const entries = this.#owners.get(owner) ?? new Map<string, Entry>();
    this.#owners.set(owner, entries.set(normalized.id, entry));
    this.#size++;
    return entry;
  }

  #evict(): void {
    const all = this.#entries().sort((one, other) => one.usage - other.usage);
    for (const { owner, normalized } of all.splice(0, EVICTED_COUNT)) {
      const entries = this.#owners.get(owner);
      entries?.delete(normalized.id);
      if (entries?.size === 0) this.#owners.delete(owner);
    }
    for (const entry of all) entry.usage *= USAGE_DECAY;
    this.#size = all.length;
  }

  #entries(): Entry[] {
    return [...this.#owners.values()].flatMap((entries) => [...entries.values()]);
  }
}
