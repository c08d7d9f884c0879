/**
 * A session's view of the relation cache (relcache.ts): its private entries, and which lookup
 * results it may share.
 */

import type { Clock } from "../../core/base/ports.ts";
import { emptyMap, ownMap } from "../../core/base/shared_empty.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { undoesPart } from "../../core/sql/analysis/transaction_end.ts";
import {
  type ColumnsAnswer,
  noTable,
  readColumns,
  type TableColumns,
} from "../../core/sql/rewrite/table_columns.ts";
import { splitVersion } from "../../core/sql/rewrite/table_version.ts";
import type { FunctionName, RelationName } from "../../core/sql/syntax/parse_tree.ts";
import { discardsAll } from "../../core/sql/syntax/statement.ts";
import { UTF8 } from "../../core/wire/encodings.ts";
import type {
  CatalogLookups,
  CatalogQuestion,
  FunctionAnswer,
  RelationAnswer,
} from "../routing/catalog_lookups.ts";
import { CatalogAccess } from "./catalog_access.ts";
import {
  ABSENT,
  AS_BEFORE,
  catalogSql,
  NO_TEMPORARIES,
  ONLY_VERSION,
  PRESENT,
  relationAnswer,
  type SentQuestion,
  SOME_TEMPORARIES,
  unreadRelation,
} from "./catalog_sql.ts";
import type { DatabaseFacts, Entry } from "./database_facts.ts";
import { functionAnswer, isOfUser, unreadFunction } from "./function_question.ts";

/**
 * TTL of negative entries and of those from a standby or an old snapshot. Short enough to notice
 * DDL that bypasses pgpool, while avoiding repeated lookups of CTE names.
 */
const DOUBTFUL_EXPIRE_MS = 10_000;

export type Client = { readonly encoding: string };

/** The parts of the relation cache that a session uses. */
interface CommonCache {
  readonly sizeMax: number;
  readonly expireMs: number;
  readonly clock: Clock;
  noteRedefined(database: string | undefined): void;
}

/** Entries scoped to one routing decision or transaction. */
class Answers {
  readonly relations = new Map<string, RelationAnswer>();
  readonly functions = new Map<string, FunctionAnswer>();
  readonly temporaries = new Map<string, boolean>();
  readonly columns = new Map<string, TableColumns>();
  /** `needed`: some columns are valid only with the settings at lookup time. */
  settings: "unused" | "needed" | "changed" = "unused";
}

/** Where to store a result. A TTL of 0 means relcache_expire. */
type Stores = {
  readonly decision: Answers;
  transaction: Answers | undefined;
  lasting: DatabaseFacts | undefined;
  readonly lifeMs: number;
  readonly doubtsFunctions: boolean;
};

type AnswerSource = {
  /** An old snapshot may miss concurrent DDL, so the result is shared only if none is known. */
  readonly oldSnapshot: boolean;
  /** A standby may lag, so the result gets a short TTL. */
  readonly standby: boolean;
  /**
   * Set if it matters that a function was changed to write after the snapshot: the call would fail
   * on a standby or reach only one replica.
   */
  readonly doubtsFunctions?: boolean;
};

/** Getters never block. On a miss, the session must run a catalog query. */
export class SessionCatalog implements CatalogLookups {
  readonly #cache: CommonCache;
  readonly #client: Client;
  /** Shared entries, whose generation signals invalidation. */
  readonly #shared: DatabaseFacts;
  /** Entries that outlive the transaction, either shared or private. */
  readonly #lasting: DatabaseFacts;
  #temporaries: Map<string, boolean> = emptyMap;
  /** Holds all entries for the current routing decision, even if the cache is small. */
  #decision: Answers | undefined;
  #transaction: Answers | undefined;
  /** The current transaction ran DDL, so shared entries do not apply to it. */
  #redefined = false;
  /**
   * Separate because the success of PREPARE TRANSACTION may be recorded after the transaction ends.
   */
  #redefinedSincePrepare = false;
  #temporariesChanged = false;
  #askedGeneration = 0;
  #isUnanswered = false;
  readonly catalogAccess: CatalogAccess;
  /**
   * The generation at the last lookup result. Statements wait for a lookup, so later transactions
   * have newer snapshots.
   */
  #answeredGeneration: number;
  /** A generation from before the transaction's snapshot; undefined when that may be imported. */
  #snapshotGeneration: number | undefined;

  constructor(cache: CommonCache, shared: DatabaseFacts, lasting: DatabaseFacts, client: Client) {
    this.#client = client;
    this.#cache = cache;
    this.#shared = shared;
    this.#lasting = lasting;
    this.catalogAccess = new CatalogAccess(shared);
    this.#answeredGeneration = shared.generation;
    this.#snapshotGeneration = shared.generation;
  }

  relation(name: RelationName): RelationAnswer | undefined {
    if (this.catalogAccess.lacksRelations) return unreadRelation;
    const own =
      this.#decision?.relations.get(name.key) ?? this.#transaction?.relations.get(name.key);
    if (own !== undefined || this.#redefined) return own;
    this.#lasting.follow(this.#shared.generation);
    return this.#fresh(this.#lasting.relations.get(name.key));
  }

  function(name: FunctionName): FunctionAnswer | undefined {
    const own =
      this.#decision?.functions.get(name.key) ?? this.#transaction?.functions.get(name.key);
    if (own !== undefined) return own;
    this.#lasting.follow(this.#shared.generation);
    const known = this.#redefined ? undefined : this.#fresh(this.#lasting.functions.get(name.key));
    return known ?? (this.catalogAccess.isGranted === false ? unreadFunction : undefined);
  }

  /** Undefined if the main node must be queried. */
  get hasDeferredKeys(): boolean | undefined {
    return this.#redefined ? undefined : this.#fresh(this.#shared.hasDeferredKeys);
  }

  /** Records the main node's result. `generation` is from before the query. */
  noteDeferredKeys(hasKeys: boolean, generation: number, oldSnapshot: boolean): void {
    this.#answeredGeneration = generation;
    if (!this.mayHaveChanged(generation) && !(oldSnapshot && this.othersMayHaveRedefined))
      this.#shared.hasDeferredKeys = this.#entry(hasKeys, 0);
  }

  /** The object with `generation` that all sessions of the database share. */
  get database(): { readonly generation: number } {
    return this.#shared;
  }

  /** Incremented on each invalidation of the shared entries. */
  get generation(): number {
    return this.#shared.generation;
  }

  /** Whether DDL may have run since this generation. */
  mayHaveChanged(generation: number): boolean {
    return this.#redefined || this.#shared.generation !== generation;
  }

  /** Whether the current transaction ran DDL. */
  get hasRedefined(): boolean {
    return this.#redefined;
  }

  /** Whether other sessions may have run DDL since the transaction's snapshot. */
  get othersMayHaveRedefined(): boolean {
    return this.#snapshotGeneration !== this.#shared.generation;
  }

  /** False as long as this session cannot have created a temporary table. Then no query is needed. */
  temporariesPossible = true;
  /** The last statement affecting temporary tables was DISCARD ALL, which may still be pending. */
  #discardsTemporaries = false;
  /**
   * `none`: the server found no temporary objects, and none can have been created since. `some`:
   * each name must be looked up.
   */
  #found: "unknown" | "none" | "some" = "unknown";

  /** A statement is sent that may create a temporary table, or that drops them all. */
  noteTemporaries(what: "created" | "discarded"): void {
    this.#discardsTemporaries = what === "discarded";
    if (what === "created") this.temporariesPossible = true;
    if (what === "discarded") this.#found = "unknown";
    else this.doubtTemporaries();
  }

  /** Temporary objects may exist again, for example after a DROP is rolled back. */
  doubtTemporaries(): void {
    if (this.#found === "none") this.#found = "unknown";
  }

  temporary(name: string): boolean | undefined {
    if (!this.temporariesPossible) return false;
    const known = this.#decision?.temporaries.get(name) ?? this.#temporaries.get(name);
    if (known !== undefined || this.#found !== "none") return known ?? this.#unaskedTemporary;
    this.#keepTemporary(name, false);
    return false;
  }

  /** Without catalog access, assume that any name may be temporary. */
  get #unaskedTemporary(): true | undefined {
    return this.catalogAccess.lacksRelations || undefined;
  }

  #keepTemporary(name: string, exists: boolean): void {
    if (this.#temporaries.size >= this.#cache.sizeMax) this.#temporaries.clear();
    this.#temporaries = ownMap(this.#temporaries);
    this.#temporaries.set(name, exists);
  }

  /** Names and defaults depend on the querying session's encoding. */
  #columnsKey({ key }: RelationName): string {
    const { encoding } = this.#client;
    return encoding === UTF8 ? key : `${key}\0\0${encoding}`;
  }

  columns(name: RelationName): TableColumns | undefined {
    const key = this.#columnsKey(name);
    const own =
      this.#usedColumns.get(key) ??
      this.#decision?.columns.get(key) ??
      this.#transaction?.columns.get(key);
    if (own !== undefined || this.#redefined) return own;
    const temporary = this.temporary(name.name);
    // A temporary table of this session may hide the other table of this name.
    if (temporary !== false) return temporary ? this.#ownColumns.get(key) : undefined;
    this.#lasting.follow(this.#shared.generation);
    const shared = this.#fresh(this.#lasting.columns.get(key));
    if (shared !== undefined) this.#usedColumns = ownMap(this.#usedColumns).set(key, shared);
    return shared;
  }

  /** A statement is rewritten after its decision, and needs these shared columns even if they have expired meanwhile. */
  #usedColumns: Map<string, TableColumns> = emptyMap;

  /** Called when a routing decision starts, or restarts after a lookup. */
  deciding(): void {
    this.#usedColumns = emptyMap;
  }

  /** Whether some entries are valid only in the current transaction. */
  get hasFactsOfTransaction(): boolean {
    return this.#transaction !== undefined || this.#redefined;
  }

  get dependsOnSettings(): boolean {
    return this.#transaction?.settings === "needed";
  }

  /**
   * A statement may change search_path. It may still need the cached columns, so `endDecision`
   * clears them.
   */
  doubtSettings(): void {
    if (this.#transaction !== undefined) this.#transaction.settings = "changed";
  }

  anyTemporary(): boolean | undefined {
    return this.temporariesPossible ? (this.#anyTemporary ?? this.#unaskedTemporary) : false;
  }
  #anyTemporary: boolean | undefined;

  /** The columns of temporary tables. */
  #ownColumns: Map<string, TableColumns> = emptyMap;

  forgetTemporaries(): void {
    this.#temporaries.clear();
    this.#ownColumns.clear();
    this.#anyTemporary = undefined;
    this.doubtTemporaries();
  }

  #fresh<T>(entry: Entry<T> | undefined): T | undefined {
    if (entry === undefined) return undefined;
    if (entry.expiresAt !== Number.POSITIVE_INFINITY && this.#cache.clock() >= entry.expiresAt) {
      return undefined;
    }
    if (entry.expiresAt < this.#firstExpiry) this.#firstExpiry = entry.expiresAt;
    return entry.value;
  }

  /** The earliest expiry of the entries used since the last call. */
  takeExpiry(): number {
    const first = this.#firstExpiry;
    this.#firstExpiry = Number.POSITIVE_INFINITY;
    return first;
  }
  #firstExpiry = Number.POSITIVE_INFINITY;

  /** A standby cannot see this transaction's DDL. */
  get standbyKnows(): boolean {
    return !this.#redefined;
  }

  /** Returns a one-row SELECT with a column per lookup. Call when sending it. */
  ask(questions: readonly CatalogQuestion[], mayLook = false): string {
    this.#askedGeneration = this.#shared.generation;
    this.#isUnanswered = true;
    // Where columns are stored depends on whether their table is temporary.
    const hasColumns = questions.some(({ kind }) => kind === "columns");
    const isQuick = this.#found !== "some" && !hasColumns;
    const sent = questions.map((question) => this.#asSent(question, hasColumns));
    return catalogSql(sent, mayLook, isQuick, this.#client.encoding);
  }

  #asSent(question: CatalogQuestion, hasColumns: boolean): SentQuestion {
    const { isGranted } = this.catalogAccess;
    const isOfTemporaries = question.kind === "temporary" || question.kind === "any_temporary";
    if (isGranted === undefined && isOfTemporaries && !hasColumns)
      return { kind: "catalog_access" };
    if (!isGranted && (question.kind === "relation" || question.kind === "function")) {
      const isAlone = isGranted === false && question.kind === "relation";
      return isAlone ? { ...question, kind: "relation_alone" } : { kind: "catalog_access" };
    }
    if (question.kind !== "columns") return question;
    const { relation } = question;
    return this.#versioned(this.#columnsKey(relation)) ? { kind: "version", relation } : question;
  }

  #versioned(key: string): ColumnsAnswer | undefined {
    this.#lasting.follow(this.#shared.generation);
    return this.#redefined ? undefined : this.#fresh(this.#lasting.versions.get(key));
  }

  /** Stores the result. Returns whether other sessions can use it too. */
  answer(
    questions: readonly CatalogQuestion[],
    row: readonly (string | null)[],
    source: AnswerSource,
  ): boolean {
    this.#isUnanswered = false;
    this.#decision ??= new Answers();
    const stores: Stores = {
      decision: this.#decision,
      transaction: undefined,
      lasting: undefined,
      doubtsFunctions: source.doubtsFunctions === true,
      lifeMs: source.standby || source.oldSnapshot ? DOUBTFUL_EXPIRE_MS : 0,
    };
    if (source.oldSnapshot || this.#redefined) {
      this.#transaction ??= new Answers();
      stores.transaction = this.#transaction;
    }
    this.#answeredGeneration = this.#askedGeneration;
    // Share a result only if it is newer than the last DDL.
    const seen = source.oldSnapshot ? this.#snapshotGeneration : this.#askedGeneration;
    if (seen === this.#shared.generation && !this.#redefined) {
      this.#lasting.follow(this.#shared.generation);
      stores.lasting = this.#lasting;
    }
    for (const [index, question] of questions.entries()) {
      this.#store(question, row[index] ?? ABSENT, stores);
    }
    return stores.lasting === this.#shared && questions.some(({ kind }) => lastingKinds.has(kind));
  }

  #store(question: CatalogQuestion, code: string, stores: Stores): void {
    if (this.catalogAccess.note(code)) return;
    switch (question.kind) {
      case "relation": {
        const { key } = question.relation;
        const answer = relationAnswer(code);
        stores.decision.relations.set(key, answer);
        stores.transaction?.relations.set(key, answer);
        // Other users may find that the view calls no such function.
        if (answer.callsVolatile && this.catalogAccess.isGranted === false) return;
        const lifeMs = code === ABSENT ? DOUBTFUL_EXPIRE_MS : stores.lifeMs;
        stores.lasting?.relations.set(key, this.#entry(answer, lifeMs));
        return;
      }
      case "function": {
        const { key, schema } = question.function;
        const answer = functionAnswer(code);
        this.#checkCall(key, answer);
        stores.decision.functions.set(key, answer);
        stores.transaction?.functions.set(key, answer);
        const doubtful = code === ABSENT && schema !== "pg_catalog";
        // A writing function may have been created or substituted since the snapshot.
        const mayWrite = doubtful || (stores.doubtsFunctions && isOfUser(code) && !answer.volatile);
        if (mayWrite && stores.transaction !== undefined) return;
        const lifeMs = doubtful ? DOUBTFUL_EXPIRE_MS : stores.lifeMs;
        stores.lasting?.functions.set(key, this.#entry(answer, lifeMs));
        return;
      }
      case "columns":
        this.#storeColumns(question.relation, code, stores);
        return;
      case "temporary":
        this.#storeTemporary(question.name, code, stores);
        return;
      case "any_temporary":
        this.#anyTemporary = code === PRESENT;
        return;
      case "isolation":
        return;
    }
  }

  /** If the quick check finds temporary objects, the name needs a second lookup. */
  #storeTemporary(name: string, code: string, stores: Stores): void {
    if (code === NO_TEMPORARIES) this.#found = "none";
    if (code === SOME_TEMPORARIES) this.#found = "some";
    if (code === SOME_TEMPORARIES || (code === AS_BEFORE && this.#found === "some")) return;
    this.#keepTemporary(name, code === PRESENT);
    stores.decision.temporaries.set(name, code === PRESENT);
  }

  #storeColumns(name: RelationName, code: string, stores: Stores): void {
    const key = this.#columnsKey(name);
    const isVersion = code.startsWith(ONLY_VERSION);
    const answer = isVersion
      ? this.#confirmed(key, code.slice(ONLY_VERSION.length))
      : this.#read(name, code, stores);
    if (answer === undefined) return;
    const { table, ownOnly } = answer;
    stores.decision.columns.set(key, table);
    const isTemporary = this.#temporaries.get(name.name) === true;
    stores.transaction?.columns.set(key, table);
    if (stores.transaction && ownOnly && !isTemporary) stores.transaction.settings = "needed";
    if (isTemporary) {
      if (this.#ownColumns.size >= this.#cache.sizeMax) this.#ownColumns.clear();
      this.#ownColumns = ownMap(this.#ownColumns);
      this.#ownColumns.set(key, table);
    }
    // With outdated columns the nodes could differ, so those from an old snapshot are shared only by their version.
    if (ownOnly || stores.transaction !== undefined) return;
    const lifeMs = table === noTable || isVersion ? DOUBTFUL_EXPIRE_MS : stores.lifeMs;
    stores.lasting?.columns.set(key, this.#entry(table, lifeMs));
  }

  /** An unknown version makes the next lookup fetch the columns. */
  #confirmed(key: string, version: string): ColumnsAnswer | undefined {
    const known = version === "" ? undefined : this.#versioned(`${key}\0${version}`);
    if (known !== undefined) return known;
    this.#lasting.versions.delete(key);
    this.#lasting.columns.delete(key);
    return undefined;
  }

  #read(name: RelationName, code: string, stores: Stores): ColumnsAnswer {
    const [version, columns] = splitVersion(code);
    const answer = readColumns(name, columns === "" || columns === ABSENT ? null : columns);
    if (version === "" || this.#temporaries.get(name.name) === true) return answer;
    const [key, entry] = [this.#columnsKey(name), this.#entry(answer, DOUBTFUL_EXPIRE_MS)];
    stores.lasting?.versions.set(`${key}\0${version}`, entry);
    stores.lasting?.versions.set(key, entry);
    return answer;
  }

  /** `ttlMs`: 0 for relcache_expire. */
  #entry<T>(value: T, lifeMs: number): Entry<T> {
    const { expireMs, clock } = this.#cache;
    const life = lifeMs === 0 || expireMs === 0 ? lifeMs + expireMs : Math.min(lifeMs, expireMs);
    return { value, expiresAt: life === 0 ? Number.POSITIVE_INFINITY : clock() + life };
  }

  /** Releases the entries of the routing decision. */
  decided(): void {
    this.#decision = undefined;
    if (this.#transaction?.settings === "changed") this.#transaction = undefined;
  }

  /** The statement may have run DDL or ended the transaction. */
  noteSuccess(facts: StatementFacts, inTransaction: boolean): void {
    // Other statements outside of a block may be part of a segment, which is one transaction up to its Sync.
    if (!inTransaction && facts.statement.kind === "transaction") this.transactionEnded();
    if (inTransaction && mayImportSnapshot(facts)) this.#snapshotGeneration = undefined;
    this.#noteTwoPhase(facts);
    this.catalogAccess.noteChanges(facts.settingChanges);
    if (facts.statement.kind === "create_temp_table") this.#found = "some";
    if (this.#discardsTemporaries && discardsAll(facts.statement)) this.temporariesPossible = false;
    this.noteRedefinitions(facts, inTransaction);
  }

  noteRedefinitions(facts: StatementFacts, inTransaction: boolean): void {
    if (this.#temporariesChanged && (facts.multiStatement || undoesPart(facts.statement))) {
      // ROLLBACK TO may have undone DDL.
      this.#transaction = undefined;
      this.forgetTemporaries();
    }
    const runsDdl = facts.runs.length > 0 && this.#recordCalls(facts.runs);
    if (facts.redefines === "nothing" && !runsDdl) return;
    this.#transaction?.columns.clear();
    this.forgetTemporaries();
    this.#temporariesChanged = true;
    if (facts.redefines === "temporary" && !runsDdl) return;
    if (facts.redefines === "databases") this.#cache.noteRedefined(undefined);
    // Other sessions may read the catalogs before the commit, which in a pipeline is at Sync. So
    // invalidate now and again at transaction end.
    this.#redefined = true;
    this.#redefinedSincePrepare = true;
    this.#transaction = undefined;
    if (!inTransaction) this.#cache.noteRedefined(this.#shared.name);
  }

  /** Returns whether one of these functions is known to run DDL. */
  #recordCalls(calls: readonly FunctionName[]): boolean {
    for (const called of calls) {
      const answer = this.function(called);
      if (answer?.mayRunDdl) return true;
      if (answer === undefined) this.#shared.uncheckedCalls.set(called.key, true);
    }
    return false;
  }

  #checkCall(key: string, { mayRunDdl }: FunctionAnswer): void {
    const { uncheckedCalls } = this.#shared;
    if (!mayRunDdl || !uncheckedCalls.get(key)) return;
    uncheckedCalls.delete(key);
    this.#redefined = true; // the call may be uncommitted
    this.invalidate();
  }

  /** Invalidates the entries of this database in all sessions. */
  invalidate(): void {
    this.#cache.noteRedefined(this.#shared.name);
  }

  /** A prepared transaction's DDL becomes visible at COMMIT PREPARED, which any session may run. */
  #noteTwoPhase({ statement, multiStatement }: StatementFacts): void {
    if (statement.kind !== "transaction" || statement.control.kind !== "two_phase") return;
    const { step, gid } = statement.control;
    const isHarmless = this.#shared.takeHarmless(gid);
    if (step === "commit_prepared" && !isHarmless)
      this.#shared.keepingHarmless(() => this.#cache.noteRedefined(this.#shared.name));
    if (step !== "prepare" || multiStatement) return;
    if (!this.#redefinedSincePrepare) this.#shared.noteHarmless(gid);
    this.#redefinedSincePrepare = false;
  }

  /** ReadyForQuery has the status "idle": a transaction has ended. */
  transactionEnded(): void {
    if (this.#isUnanswered) this.catalogAccess.doubt();
    this.catalogAccess.transactionEnded();
    this.#isUnanswered = false;
    this.#snapshotGeneration = this.#answeredGeneration;
    this.#transaction = undefined;
    if (this.#temporariesChanged) this.forgetTemporaries();
    this.#temporariesChanged = false;
    if (!this.#redefined) return;
    this.#redefined = false;
    this.#cache.noteRedefined(this.#shared.name);
  }
}

const mayImportSnapshot = ({ reason, multiStatement }: StatementFacts): boolean =>
  multiStatement || reason === "snapshot_setting";

/** Lookups whose results are valid beyond this session and transaction. */
const lastingKinds: ReadonlySet<CatalogQuestion["kind"]> = new Set([
  ...(["relation", "function", "columns"] as const),
]);
