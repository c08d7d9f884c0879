/** One session's view of the relation cache (relcache.ts): its own facts, and which answers it may share. */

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
 * How long doubtful facts are cached: those from a standby or an old snapshot, and that a name does not exist. Changes that
 * were not made through pgpool are noticed soon, and names of WITH queries are not looked up again and again.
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

/** Facts that are valid only for a decision or a transaction. */
class Answers {
  readonly relations = new Map<string, RelationAnswer>();
  readonly functions = new Map<string, FunctionAnswer>();
  readonly temporaries = new Map<string, boolean>();
  readonly columns = new Map<string, TableColumns>();
  /** `needed`: some of the columns are valid only with the settings that the session had when it asked. */
  settings: "unused" | "needed" | "changed" = "unused";
}

/** Where a fact is stored, and for how many milliseconds; 0 for relcache_expire. */
type Stores = {
  readonly decision: Answers;
  transaction: Answers | undefined;
  lasting: DatabaseFacts | undefined;
  readonly lifeMs: number;
  readonly doubtsFunctions: boolean;
};

/** The source of a fact. */
type AnswerSource = {
  /** An old snapshot may miss changes of other sessions, so the fact is shared only when pgpool knows of none. */
  readonly oldSnapshot: boolean;
  /** A standby may not have all definitions yet, so the fact is valid only for a short time. */
  readonly standby: boolean;
  /** Whether it matters that a function may have begun to write since the snapshot. Its call would fail on a standby, or reach only one replica. */
  readonly doubtsFunctions?: boolean;
};

/** The facts for one session. Look-ups never wait: for an unknown fact the session must run a query. */
export class SessionCatalog implements CatalogLookups {
  readonly #cache: CommonCache;
  readonly #client: Client;
  /** The common facts of the database, which tell when facts are invalid. */
  readonly #shared: DatabaseFacts;
  /** The facts that are valid beyond the transaction: the common ones, or those of this session. */
  readonly #lasting: DatabaseFacts;
  #temporaries: Map<string, boolean> = emptyMap;
  /** The facts for the present decision, which needs all of them even with a small cache. */
  #decision: Answers | undefined;
  #transaction: Answers | undefined;
  /** The present transaction has changed definitions, so the common facts are not valid for it. */
  #redefined = false;
  /** The same since the last PREPARE TRANSACTION, whose success may be noted after its transaction's end. */
  #redefinedSincePrepare = false;
  #temporariesChanged = false;
  #askedGeneration = 0;
  #isUnanswered = false;
  readonly catalogAccess: CatalogAccess;
  /** The generation at the last answer. Statements behind a question wait for it, so later transactions have newer snapshots. */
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

  /** Undefined when the main node must be asked. */
  get hasDeferredKeys(): boolean | undefined {
    return this.#redefined ? undefined : this.#fresh(this.#shared.hasDeferredKeys);
  }

  /** The main node has told this. `generation` is that from before the question. */
  noteDeferredKeys(hasKeys: boolean, generation: number, oldSnapshot: boolean): void {
    this.#answeredGeneration = generation;
    if (!this.mayHaveChanged(generation) && !(oldSnapshot && this.othersMayHaveRedefined))
      this.#shared.hasDeferredKeys = this.#entry(hasKeys, 0);
  }

  /** The object with `generation` that all sessions of the database share. */
  get database(): { readonly generation: number } {
    return this.#shared;
  }

  /** How often the common facts were removed. */
  get generation(): number {
    return this.#shared.generation;
  }

  /** Whether definitions may have changed since the common facts had been removed this often. */
  mayHaveChanged(generation: number): boolean {
    return this.#redefined || this.#shared.generation !== generation;
  }

  /** Whether the present transaction has changed definitions. */
  get hasRedefined(): boolean {
    return this.#redefined;
  }

  /** Whether other sessions may have changed definitions since the transaction's snapshot. */
  get othersMayHaveRedefined(): boolean {
    return this.#snapshotGeneration !== this.#shared.generation;
  }

  /** False as long as this session cannot have created a temporary table. Then no query is needed. */
  temporariesPossible = true;
  /** Whether the last statement that concerns temporary tables is a DISCARD ALL, which may not be answered yet. */
  #discardsTemporaries = false;
  /**
   * `none`: a server has found no temporary objects, and no statement can have made one since. `some`: the session
   * probably has some, so the server is asked for each name.
   */
  #found: "unknown" | "none" | "some" = "unknown";

  /** A statement is sent that may create a temporary table, or that drops them all. */
  noteTemporaries(what: "created" | "discarded"): void {
    this.#discardsTemporaries = what === "discarded";
    if (what === "created") this.temporariesPossible = true;
    if (what === "discarded") this.#found = "unknown";
    else this.doubtTemporaries();
  }

  /** There may be temporary objects now that a server has not found. A rollback brings dropped ones back. */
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

  /** A session that cannot ask for temporary objects may have any. */
  get #unaskedTemporary(): true | undefined {
    return this.catalogAccess.lacksRelations || undefined;
  }

  #keepTemporary(name: string, exists: boolean): void {
    if (this.#temporaries.size >= this.#cache.sizeMax) this.#temporaries.clear();
    this.#temporaries = ownMap(this.#temporaries);
    this.#temporaries.set(name, exists);
  }

  /** The form of names and defaults depends on the encoding of the session that has asked. */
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

  /** A decision begins, or begins again with more answers. */
  deciding(): void {
    this.#usedColumns = emptyMap;
  }

  /** Whether some facts are valid only for the present transaction. */
  get hasFactsOfTransaction(): boolean {
    return this.#transaction !== undefined || this.#redefined;
  }

  get dependsOnSettings(): boolean {
    return this.#transaction?.settings === "needed";
  }

  /** A statement is sent that may change the search path. It may need the known columns itself, so `decided` removes them. */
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

  /** The time at which the first of the facts expires that were looked up since the last call. */
  takeExpiry(): number {
    const first = this.#firstExpiry;
    this.#firstExpiry = Number.POSITIVE_INFINITY;
    return first;
  }
  #firstExpiry = Number.POSITIVE_INFINITY;

  /** Whether a standby can run the query. It cannot after this transaction has changed definitions. */
  get standbyKnows(): boolean {
    return !this.#redefined;
  }

  /** The SELECT with one row and a column for each question, in order. Call this when it is sent. */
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
    // An answer is shared only when it is newer than the last change of definitions.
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
        // A function that writes may have been made since the snapshot, or have replaced this one.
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

  /** When the session has some temporary objects, the name stays unknown and is asked again. */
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

  /** When the version is unknown, the next question is for the columns themselves. */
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

  /** `lifeMs`: 0 for relcache_expire. */
  #entry<T>(value: T, lifeMs: number): Entry<T> {
    const { expireMs, clock } = this.#cache;
    const life = lifeMs === 0 || expireMs === 0 ? lifeMs + expireMs : Math.min(lifeMs, expireMs);
    return { value, expiresAt: life === 0 ? Number.POSITIVE_INFINITY : clock() + life };
  }

  /** The decision has been made, and its facts are not needed any more. */
  decided(): void {
    this.#decision = undefined;
    if (this.#transaction?.settings === "changed") this.#transaction = undefined;
  }

  /** A statement has succeeded; it may have changed definitions, or ended the transaction. */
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
      // A ROLLBACK TO may have undone definitions.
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
    // Other sessions may read the catalogs between this statement and its commit, which in a pipeline is
    // the Sync. So the facts are removed now, and once more at the end.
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

  /** The definitions of a prepared transaction become visible with COMMIT PREPARED, which any session may run. */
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

/** The questions whose answers are valid beyond this session and transaction. */
const lastingKinds: ReadonlySet<CatalogQuestion["kind"]> = new Set([
  ...(["relation", "function", "columns"] as const),
]);
