/**
 * `read_consistency`: decides whether a standby has replayed all changes that a read must see, from
 * table versions (table_versions.ts) and WAL positions (standby_progress.ts). If either is unknown,
 * the read goes to the primary.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { Changes, FunctionName, StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isReadable } from "../../core/sql/syntax/parse_tree.ts";
import type { Freshness, FreshnessQuestions } from "../routing/freshness.ts";
import type { CacheQuestion } from "./cache_questions.ts";
import type { CachedDatabase, DatabaseCatalog, Reads } from "./cached_database.ts";
import { EarlyCommits } from "./early_commits.ts";
import type { QueryCache } from "./query_cache.ts";
import type { ServerKey } from "./standby_progress.ts";
import type { ReadingSession } from "./strict_reads.ts";

/** "anything" for a read of unknown tables. */
type Dependencies = Reads | "anything";

export class FreshReads implements Freshness {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  /** `session`: changes of other sessions count only after this session may have seen them. */
  readonly #scope: "session" | "global";
  readonly #session: ReadingSession;
  readonly #early: EarlyCommits;
  /** An internal query has taken the transaction's snapshot on a standby. */
  #hasSnapshot = false;
  /** Lookup rounds for the current routing decision. */
  #rounds = 0;
  /** Tables that were stale on the last node checked. Another standby may be current. */
  #lacking: Dependencies | undefined;
  /** The latest version that this session may have seen. */
  #seen = 0;
  /** The standby of the last read, and its time as a serial number of `StandbyProgress`. */
  #reader: ServerKey | undefined;
  #readAt = 0;

  constructor(options: {
    readonly cache: QueryCache;
    readonly database: CachedDatabase;
    readonly scope: "session" | "global";
    readonly session: ReadingSession;
  }) {
    this.#cache = options.cache;
    this.#database = options.database;
    this.#scope = options.scope;
    this.#session = options.session;
    this.#early = new EarlyCommits(this.#cache.versions, this.#cache.clock);
  }

  of(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions {
    this.#lacking = undefined;
    const found = this.#look(facts, node);
    this.#rounds = typeof found === "object" ? this.#rounds + 1 : 0;
    if (this.#rounds <= ROUNDS_MAX) return found;
    this.#rounds = 0;
    return "missing";
  }

  #look(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions {
    const own = this.#session.uncommitted();
    // The transaction has uncommitted DDL.
    if (own.kind === "database" || own.kind === "all") return "missing";
    // The snapshot taken now serves all reads of the transaction.
    const reads = this.#session.keepsSnapshot() ? "anything" : this.#dependenciesOf(facts);
    if (isQuestions(reads)) return { questions: reads, node: undefined };
    if (reads !== "anything" && reads.tables.length === 0 && facts?.reachesUnnamed === "nothing")
      return "shown";
    if (own.kind === "tables" && this.#concerns(own, reads)) return "missing";
    // The standby has taken the snapshot before its replay position was known.
    if (this.#hasSnapshot) return "missing";
    const needed = this.#needed(reads, node);
    if (needed === undefined) return "missing";
    if (this.#shows(node, needed)) {
      this.#readsOn(node, reads);
      return "shown";
    }
    this.#lacking = reads;
    if (!this.#session.tellsPosition(node)) return "missing";
    switch (
      this.#cache.standbys.next(this.#session.serverOf(node), needed, this.#session.mayAsk())
    ) {
      case "nothing":
        return "missing";
      case "position":
        return { questions: [{ kind: "position" }], node: undefined };
      case "replayed":
        this.#hasSnapshot = this.#session.keepsSnapshot();
        return { questions: [{ kind: "replayed" }], node };
    }
  }

  shows(facts: StatementFacts, node: NodeId): boolean {
    const { uncommitted, keepsSnapshot } = this.#session;
    if (uncommitted().kind !== "nothing" || keepsSnapshot() || this.#hasSnapshot) return false;
    const { catalog } = this.#database;
    if (catalog === undefined || this.#cache.mustAsk(catalog)) return false;
    const reads = catalog.dependencies.get(facts);
    const needed = reads && this.#needed(reads, node);
    if (reads === undefined || needed === undefined || !this.#shows(node, needed)) return false;
    this.#readsOn(node, reads);
    return true;
  }

  showsInstead(node: NodeId): boolean {
    const reads = this.#lacking;
    const needed = reads && this.#needed(reads, node);
    if (reads === undefined || needed === undefined || !this.#shows(node, needed)) return false;
    this.#readsOn(node, reads);
    return true;
  }

  #shows(node: NodeId, needed: number): boolean {
    if (needed === 0 && this.#scope === "session") return true;
    const { serverOf, openSince } = this.#session;
    return this.#cache.standbys.shows(serverOf(node), needed, openSince(node));
  }

  #readsOn(node: NodeId, reads: Dependencies): void {
    this.#seen = this.#seenBefore(node);
    this.#reader = this.#session.serverOf(node);
    this.#readAt = this.#cache.standbys.serial;
    this.#early.read(reads);
  }

  #concerns(changes: Changes, reads: Dependencies): boolean {
    if (reads === "anything") return true;
    const targets = this.#cache.versions.targetsOf(this.#database, changes);
    return targets.some((target) => reads.dependencies.includes(target));
  }

  readFailed(): void {
    this.#rounds = 0;
  }

  transactionEnded(): void {
    this.#hasSnapshot = false;
  }

  /** Called when no responses are pending. */
  answered(): void {
    this.#early.answered();
  }

  get isAhead(): boolean {
    return this.#early.arePending;
  }

  whenEven(then: () => void): void {
    this.#early.whenShown(then);
  }

  sawPrimary(): void {
    this.#seen = this.#latest;
  }

  get #latest(): number {
    const { versions } = this.#cache;
    // While a change is being committed, it is unknown whether the session has seen it.
    return versions.isQuiet ? versions.now : Number.POSITIVE_INFINITY;
  }

  /** The last change that the session may have seen before it reads on this node. */
  #seenBefore(node: NodeId): number {
    // Another standby may be ahead of this one, and so may this one have been before a restart.
    const isSame =
      this.#reader === this.#session.serverOf(node) &&
      this.#session.openSince(node) <= this.#readAt;
    return this.#reader === undefined || isSame ? this.#seen : this.#latest;
  }

  /** The version that the node must have replayed; undefined during a pending commit. */
  #needed(reads: Dependencies, node: NodeId): number | undefined {
    const { versions } = this.#cache;
    // The standby may show the change before the primary does.
    const inFlux = reads === "anything" ? !versions.isQuiet : versions.isInFlux(reads);
    if (inFlux) return undefined;
    const changedAt = reads === "anything" ? versions.now : versions.changedAt(reads);
    return this.#scope === "session" ? Math.min(changedAt, this.#seenBefore(node)) : changedAt;
  }

  /** The statement's read set, or the lookups needed to determine it. */
  #dependenciesOf(facts: StatementFacts | undefined): Dependencies | readonly CacheQuestion[] {
    const { catalog } = this.#database;
    const known = facts === undefined ? "anything" : catalog?.dependencies.get(facts);
    if (known !== undefined && catalog !== undefined && !this.#cache.mustAsk(catalog)) return known;
    if (this.#cache.isReloadDelayed(this.#database)) return "anything";
    const mayRead = this.#session.mayReadCatalogs();
    if (!mayRead) return mayRead === false ? "anything" : [{ kind: "catalog_access" }];
    const pids = this.#cache.orphans();
    const isOld = catalog !== undefined && this.#cache.mustRenew(catalog);
    const questions = questionsAbout(facts, catalog);
    if (isOld) questions.unshift({ kind: "database" });
    if (pids !== undefined) questions.unshift({ kind: "processes", pids });
    if (questions.length > 0 || catalog === undefined) return questions.slice(0, QUESTIONS_MAX);
    const names = facts && namesRead(facts, catalog);
    const reads =
      names === undefined ? "anything" : this.#cache.versions.reads(this.#database, names);
    if (facts !== undefined) catalog.dependencies.set(facts, reads);
    return reads;
  }
}

function questionsAbout(
  facts: StatementFacts | undefined,
  catalog: DatabaseCatalog | undefined,
): CacheQuestion[] {
  const questions: CacheQuestion[] = catalog === undefined ? [{ kind: "database" }] : [];
  for (const relation of facts?.cache.reads ?? []) {
    if (catalog?.relations.get(relation.key) === undefined)
      questions.push({ kind: "relation", relation });
  }
  for (const called of facts?.cache.functions ?? []) {
    if (catalog?.functions.get(called.key) === undefined)
      questions.push({ kind: "function", function: called });
  }
  return questions;
}

const isQuestions = (
  reads: Dependencies | readonly CacheQuestion[],
): reads is readonly CacheQuestion[] => Array.isArray(reads);

/**
 * After this many rounds the read goes to the primary: DDL may outpace the lookups, or the
 * statement has more names than the cache holds.
 */
const ROUNDS_MAX = 10;

/** Per query; each lookup is a column. */
const QUESTIONS_MAX = 500;

/**
 * The names of all tables that the statement reads, without their schema; undefined when they are unknown.
 */
function namesRead(facts: StatementFacts, catalog: DatabaseCatalog): readonly string[] | undefined {
  const { cache } = facts;
  if (!cache.mayForce || catalog.isOdd || catalog.mayCallByField(cache)) return undefined;
  const names = new Set<string>();
  for (const relation of cache.reads) {
    const nature = catalog.relations.get(relation.key);
    if (nature === undefined || !isReadable(relation.name)) return undefined;
    if (nature.isSystem || nature.hasRowSecurity || nature.callsFunctions) return undefined;
    names.add(relation.name);
    for (const name of nature.names) names.add(name);
  }
  for (const called of cache.functions) {
    const nature = catalog.functions.get(called.key);
    if (nature !== "plain" && (nature !== "reads" || looksAtTables(called))) return undefined;
  }
  return [...names];
}

/** Built-in functions that run a query or inspect tables and sequences. */
const looksAtTables = ({ name }: FunctionName): boolean =>
  /^(?:pg_|lo_|has_|ts_stat|ts_rewrite|txid_|query_to_|cursor_to_|table_to_|schema_to_|database_to_|currval|lastval)/.test(
    name,
  );
