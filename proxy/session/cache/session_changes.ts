/**
 * Reports a session's table changes to the query cache, from sending a statement that may commit
 * them until its outcome is known (proxy/cache/table_versions.ts). With a shared cache the session
 * first registers as a writer.
 */

import { mergedChanges, noChanges, unknownWrite } from "../../../core/sql/analysis/cache_facts.ts";
import type { Changes, StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { isHarmless } from "../../../core/sql/analysis/session_objects.ts";
import type { CachedDatabase, Versioned } from "../../cache/cached_database.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import type { SharedResults } from "../../cache/shared_results.ts";
import type { Flux } from "../../cache/table_versions.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import type { QuestionWaits } from "../../stats/question_waits.ts";
import type { Replies } from "../forwarding/replies.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { commitOf } from "../protocol/transaction_ends.ts";
import type { SessionRouter } from "../routing/router.ts";

/** The session as the query cache sees it. */
export interface CachedSession {
  readonly ports: { readonly notes: { readonly waits: QuestionWaits } };
  readonly router: SessionRouter;
  readonly replies: Replies;
  readonly primaryLink: NodeLink;
  readonly transaction: ClientTransaction;
  /** Retries a stalled message that was waiting for something other than a node. */
  resume(): void;
}

/** The changes of the session that may not be committed yet. */
type Work =
  | { readonly kind: "clean" }
  /** No statement was sent yet that may commit the changes. */
  | { readonly kind: "held"; readonly changes: Changes }
  /** A ROLLBACK was sent after the changes, and nothing since. */
  | { readonly kind: "undoing"; readonly changes: Changes }
  /** A statement was sent that may commit the changes. */
  | { readonly kind: "committing"; readonly changes: Changes; readonly flux: Flux };

/** The tables in shared memory for which the session is registered as a writer. */
type Counted = { readonly versions: readonly Versioned[]; readonly changes: Changes };

const clean: Work = { kind: "clean" };
const notCounted: Counted = { versions: [], changes: noChanges };

export class SessionChanges {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  #work: Work = clean;
  /** A message was sent that may end the transaction. */
  #mayEnd = false;
  /** The changes that a FETCH from a cursor of this session may make. */
  #cursorChanges: Changes = noChanges;
  #counted: Counted = notCounted;
  /** The functions that the transaction has called and the tables that it has written, which may have run DDL. */
  #names: Set<string> | undefined;
  #isCounting = false;
  #isOver = false;

  constructor(cache: QueryCache, database: CachedDatabase, session: CachedSession) {
    this.#cache = cache;
    this.#database = database;
    this.#session = session;
  }

  /** Whether the session has no uncommitted changes. */
  get none(): boolean {
    return this.#work.kind === "clean";
  }

  /** The uncommitted changes. */
  get uncommitted(): Changes {
    return this.#work.kind === "clean" ? noChanges : this.#work.changes;
  }

  /** The number of sent statements that may commit a change. */
  commits = 0;

  /** Whether a statement that may commit a change is pending. */
  get areCommitting(): boolean {
    return this.#work.kind === "committing";
  }

  /** Whether a transaction is open that no running statement ends. */
  get #commitsLater(): boolean {
    return this.#session.transaction.told === "T" && !this.#mayEnd;
  }

  /**
   * Whether a statement may be sent now. With a shared cache the session first registers as a
   * writer, then retries the message. Undefined means unknown effects.
   */
  mayGo(facts: StatementFacts | undefined): boolean {
    const { shared } = this.#cache;
    if (shared === undefined) return true;
    if (this.#isCounting) return false;
    const own: Changes = facts === undefined ? { kind: "all" } : this.#changesWithViews(facts);
    const changes = mergedChanges(this.uncommitted, own);
    if (changes.kind === "nothing" || covers(this.#counted.changes, changes)) return true;
    const end = facts === undefined ? "may" : commitOf(facts);
    if (end === "rollback" || (end === "none" && this.#commitsLater)) return true;
    if (!shared.isReady) return true;
    this.#countIn(shared, changes);
    return false;
  }

  #countIn(shared: SharedResults, changes: Changes): void {
    const { versions } = this.#cache;
    const database = this.#database;
    this.#isCounting = true;
    const targets = () => versions.targetsOf(database, changes);
    void shared.countIn(versions.commonOf(database), targets).then((more) => {
      this.#isCounting = false;
      this.#counted = {
        versions: [...this.#counted.versions, ...more],
        changes: mergedChanges(this.#counted.changes, changes),
      };
      if (this.#isOver) this.#countOut();
      else this.#session.resume();
    });
  }

  #countOut(): void {
    const { versions } = this.#counted;
    if (versions.length > 0) void this.#cache.shared?.countOut(versions);
    this.#counted = notCounted;
  }

  /** A statement will be sent. `mayWrite`: it goes to the primary. */
  sent(facts: StatementFacts, mayWrite: boolean): void {
    const { declared } = facts.cache;
    if (declared.kind !== "nothing") {
      this.#cursorChanges = mergedChanges(this.#cursorChanges, declared);
    }
    if (mayWrite) this.#recordNames(facts);
    const own = mayWrite ? this.#changesWithViews(facts) : this.#changesOf(facts);
    const changes = mergedChanges(this.uncommitted, own);
    const end = commitOf(facts);
    if (end !== "none") this.#mayEnd = true;
    if (changes.kind !== "nothing") this.#work = this.#workAfter(changes, end === "rollback");
  }

  #recordNames({ runs, changedTables, executed }: StatementFacts): void {
    if (runs.length + changedTables.length + executed.length === 0) return;
    this.#names ??= new Set();
    for (const { name } of runs) this.#names.add(name);
    for (const name of changedTables) this.#names.add(name);
    for (const each of executed) {
      const { setting, changes } = this.#session.router.statements.known(each) ?? {};
      for (const { name } of setting?.runs ?? []) this.#names.add(name);
      if (changes?.kind === "tables") for (const name of changes.names) this.#names.add(name);
    }
  }

  #invalidateIfDdl(): void {
    if (this.#names && this.#cache.invalidateIfDdl(this.#database, this.#names))
      this.#session.router.catalog.invalidate();
  }

  /** A function will be called by its OID. */
  sentUnknown(): void {
    this.#work = this.#workAfter({ kind: "all" }, false);
  }

  #workAfter(changes: Changes, rollsBack: boolean): Work {
    const work = this.#work;
    if (!rollsBack && !this.#commitsLater) return this.#committing(changes);
    if (work.kind === "committing") return { ...work, changes };
    return { kind: rollsBack ? "undoing" : "held", changes };
  }

  #committing(changes: Changes): Work {
    this.commits++;
    const before = this.#work.kind === "committing" ? this.#work.flux : undefined;
    if (before !== undefined && covers(before.changes, changes)) {
      return { kind: "committing", changes, flux: before };
    }
    const flux = this.#cache.versions.beginFlux(this.#database, changes);
    if (before !== undefined) this.#cache.versions.endFlux(this.#database, before);
    return { kind: "committing", changes, flux };
  }

  /** Whether the statement may run code with unknown effects: a function, a trigger or a rule. */
  mayRunCode(facts: StatementFacts): boolean {
    const changes = this.#writesByView(facts) ? unknownWrite : this.#allChangesOf(facts);
    if (changes.kind !== "tables") return changes.kind !== "nothing";
    return this.#cache.versions.targetsOf(this.#database, changes).includes(this.#database);
  }

  /** The changes that invalidate cached results. */
  #changesOf(facts: StatementFacts): Changes {
    const changes = this.#allChangesOf(facts);
    return this.#cache.heedsWrites || concernsDefinitions(changes) ? changes : noChanges;
  }

  /** Like `#changesOf`, including functions called by views. */
  #changesWithViews(facts: StatementFacts): Changes {
    return this.#writesByView(facts) ? unknownWrite : this.#changesOf(facts);
  }

  #allChangesOf(facts: StatementFacts): Changes {
    const { cache, statement } = facts;
    let { changes } = cache;
    if (this.natureOf(facts) === "writes") changes = mergedChanges(changes, unknownWrite);
    if (cache.fetches) changes = mergedChanges(changes, this.#cursorChanges);
    if (statement.kind === "execute" && !facts.multiStatement) {
      const known = this.#session.router.statements.known(statement.name);
      changes = mergedChanges(changes, known?.changes ?? unknownWrite);
    }
    return changes;
  }

  /** Whether a view in the statement calls a function that may write, as far as routing knows. */
  #writesByView({ cache }: StatementFacts): boolean {
    if (cache.reads.length === 0) return false;
    const { catalog } = this.#session.router;
    return cache.reads.some((each) => catalog.relation(each)?.callsVolatile === true);
  }

  /** The strongest effect of the functions that the statement calls. */
  natureOf({ cache }: StatementFacts): "writes" | "runs" | "reads" {
    const known = this.#database.catalog?.functions;
    let worst: "runs" | "reads" = "reads";
    for (const called of cache.functions) {
      const nature = known?.get(called.key) ?? (isHarmless(called) ? "reads" : "writes");
      if (nature === "writes") return "writes";
      if (nature === "runs") worst = "runs";
    }
    return worst;
  }

  /**
   * Called when no responses are pending. `isIdle`: the transaction has ended, so its changes are
   * committed.
   */
  drained(isOver: boolean): void {
    const work = this.#work;
    if (work.kind === "committing") {
      this.#cache.versions.endFlux(this.#database, work.flux);
    } else if (work.kind === "held" && isOver) {
      this.#cache.versions.forget(this.#database, work.changes, "write");
    }
    if (work.kind === "committing" || isOver) this.#invalidateIfDdl();
    if (isOver) this.#names = undefined;
    // The session may also be registered for a statement that an error has skipped.
    if (work.kind === "committing" || isOver) this.#countOut();
    this.#work = isOver || work.kind === "clean" ? clean : { kind: "held", changes: work.changes };
    this.#mayEnd = false;
  }

  /** The result is unknown until this server process has ended. */
  abandoned(pid: number): void {
    const work = this.#work;
    if (work.kind !== "committing") return;
    this.#work = { kind: "held", changes: work.changes };
    this.#cache.abandon(this.#database, work.flux, this.#counted.versions, pid, this.#names);
    this.#counted = notCounted;
  }

  ended(): void {
    this.#isOver = true;
    this.#countOut();
  }
}

const concernsDefinitions = (changes: Changes): boolean =>
  changes.kind === "all" || (changes.kind === "database" && changes.definitions);

/** Whether the first changes include the second. */
function covers(wide: Changes, narrow: Changes): boolean {
  if (wide === narrow || wide.kind === "all") return true;
  if (narrow.kind === "all") return false;
  if (wide.kind === "database") return wide.definitions || !concernsDefinitions(narrow);
  if (wide.kind !== "tables" || narrow.kind !== "tables") return false;
  return narrow.names.every((name) => wide.names.includes(name));
}
