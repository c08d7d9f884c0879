/** Selects the unnamed statements that `auto_prepare` runs as prepared statements. */

import type { NodeId } from "../../../core/base/state.ts";
import { areEqual } from "../../../core/wire/compare.ts";
import { keyOfBytes } from "../protocol/request_keys.ts";
import type { Description } from "./columns.ts";
import { infersTypes } from "./parameters.ts";
import { hasPlan, LastingStatement, type UnnamedParse } from "./shared_statements.ts";
import { mayDependOnParseTime } from "./statement_usage.ts";
import { Prepared } from "./statements.ts";

/** Until this many executions, a statement costs only a counter. */
const EXECUTIONS_MIN = 3;
const COUNTERS_MAX = 8192;
/** Approximate bytes per user and database. The statements are forgotten at this size. */
const SIZE_MAX = 8 * 1024 * 1024;
const ENTRY_OVERHEAD = 1024;
/** Limits the linear search among the nodes and parameter types of one query. */
const VARIANTS_MAX = 32;
/** Bounds the time until DDL that bypassed pgpool is detected. */
const VALIDATION_INTERVAL_MS = 1000;

/** A repeated statement on one node, since nodes can differ in OIDs and in replayed DDL. */
export class AutoStatement extends LastingStatement {
  override readonly kind = "automatic";
  readonly node: NodeId;
  readonly parse: Uint8Array;
  /** See `messagesOf`. */
  readonly messages: Uint8Array;
  readonly isEligible: boolean;
  #generation = 0;
  #validUntil = Number.NEGATIVE_INFINITY;

  constructor(name: string, parse: UnnamedParse, settings: string, node: NodeId) {
    super(name, settings);
    this.node = node;
    this.parse = parse.message;
    this.messages = this.messagesOf(parse.message);
    this.isEligible = isEligible(parse);
  }

  /** Whether a new Parse must validate the statement first. */
  needsValidation(generation: number, now: number): boolean {
    return generation !== this.#generation || now >= this.#validUntil;
  }

  override validate(found: Description, now: number): void {
    this.#generation = found.generation;
    this.#validUntil = now + VALIDATION_INTERVAL_MS;
    super.validate(found, now);
  }

  requireValidation(): void {
    this.#validUntil = Number.NEGATIVE_INFINITY;
  }
}

function isEligible(parse: UnnamedParse): boolean {
  const { analysis, sql } = parse;
  if (mayDependOnParseTime(sql)) return false;
  if (analysis.statement.kind === "select" && analysis.changedTables.length === 0) return true;
  // After ALTER COLUMN TYPE, a parameter with its old type could silently store a wrong value.
  return !infersTypes(new Prepared({ ...parse, name: "", links: [], why: "read" }));
}

/** The repeated unnamed statements of one user and database. */
export class AutoStatements {
  /** Executions by message hash. A collision only prepares a statement early. */
  readonly #counters = new Map<number, number>();
  /** By settings, then by SQL. Nested, so that a lookup builds no key. */
  readonly #statements = new Map<string, Map<string, readonly AutoStatement[]>>();
  #size = 0;
  #serial = 0;

  /** Counts an execution. Returns undefined if the statement should stay unnamed. */
  use(parse: UnnamedParse, settings: string, node: NodeId): AutoStatement | undefined {
    const { analysis, sql, message } = parse;
    const variants = this.#statements.get(settings)?.get(sql) ?? [];
    for (const each of variants) {
      if (each.node === node && (each.parse === message || areEqual(each.parse, message)))
        return each.isEligible ? each : undefined;
    }
    if (hasPlan(analysis) && variants.length < VARIANTS_MAX && this.#repeats(message))
      this.#add(parse, settings, node);
    return undefined;
  }

  #repeats(message: Uint8Array): boolean {
    if (this.#counters.size >= COUNTERS_MAX) this.#counters.clear();
    const key = keyOfBytes(message, 0, message.length);
    const count = (this.#counters.get(key) ?? 0) + 1;
    this.#counters.set(key, count % EXECUTIONS_MIN);
    return count === EXECUTIONS_MIN;
  }

  #add({ sql, analysis, message }: UnnamedParse, settings: string, node: NodeId): void {
    if (this.#size >= SIZE_MAX) {
      this.#statements.clear();
      this.#size = 0;
    }
    this.#size += ENTRY_OVERHEAD + 4 * message.length + settings.length;
    const name = `pgpool_auto_${++this.#serial}`;
    const statement = new AutoStatement(name, { sql, analysis, message }, settings, node);
    const bySql = this.#statements.get(settings) ?? new Map<string, readonly AutoStatement[]>();
    this.#statements.set(settings, bySql.set(sql, [...(bySql.get(sql) ?? []), statement]));
  }
}
