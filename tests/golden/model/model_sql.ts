/**
 * The model server's SQL: a dozen statements that cover what a proxy can get wrong. Rows must be
 * visible to their own transaction, settings must reach every node, sequences must advance once,
 * and portals must close with their transaction.
 */
import { catalogRow } from "./model_catalog.ts";

export class ModelError extends Error {
  readonly code: string;

  constructor(code: string, message: string) {
    super(message);
    this.code = code;
  }
}

/** The data of all servers in a cluster, replicated without lag. */
export class ModelStore {
  /**
   * Whether to reject an isolation level change after a query, and DISCARD ALL after any statement.
   * Random tests with standbys disable these rules: a pipelined statement that only the primary
   * rejects may disconnect the session from its standby.
   */
  readonly mindsQueries: boolean;
  rows = 0;
  sequence = 0;
  /** Executions of each INSERT, whether or not it committed. */
  readonly executed = new Map<string, number>();

  constructor(mindsQueries = false) {
    this.mindsQueries = mindsQueries;
  }
}

export type Plan = {
  /** As `from_sql` in pg_prepared_statements. */
  readonly isFromSql?: true;
  readonly kind:
    | "empty"
    | "value"
    | "divide"
    | "count"
    | "series"
    | "nextval"
    | "insert"
    | "update"
    | "deadlock"
    | "alter"
    | "create_as"
    | "lasting"
    | "begin"
    | "commit"
    | "rollback"
    | "savepoint"
    | "rollback_to"
    | "release"
    | "set"
    | "set_local"
    | "reset"
    | "reset_all"
    | "set_transaction"
    | "constraints"
    | "settings_check"
    | "show"
    | "prepare_transaction"
    | "prepare"
    | "execute"
    | "deallocate"
    | "discard_all"
    | "discard_cache"
    | "copy_in"
    | "copy_out"
    | "declare"
    | "fetch"
    | "close"
    | "cursors"
    | "notify"
    | "listen"
    | "catalog";
  readonly sql: string;
  /** The pattern's capture groups. */
  readonly words: readonly string[];
  readonly returnsRows: boolean;
  /** May be run in a failed transaction. */
  readonly ends: boolean;
  readonly parameterCount: number;
};

type Row = readonly [kind: Plan["kind"], pattern: RegExp, traits?: "rows" | "ends"];

const grammar: readonly Row[] = [
  ["empty", /^$/],
  ["value", /^SELECT(?: (\d+|\$1))?$/, "rows"],
  ["divide", /^SELECT 1\/(0|\$1)$/, "rows"],
  ["count", /^SELECT n FROM t$/, "rows"],
  ["series", /^SELECT generate_series\(1, (\d+)\)$/, "rows"],
  ["nextval", /^SELECT nextval\('s'\)$/, "rows"],
  ["insert", /^INSERT INTO t VALUES \((\d+|\$1|CURRENT_TIMESTAMP|CAST\(.*\))\)$/],
  ["update", /^UPDATE t SET n = (\d+)$/],
  ["deadlock", /^UPDATE busy SET n = 1$/],
  ["alter", /^ALTER TABLE t ALTER n TYPE \w+$/],
  ["create_as", /^CREATE TABLE copy AS EXECUTE (\w+)$/],
  ["lasting", /^(?:\w+ DATABASE|CREATE INDEX CONCURRENTLY|DO) .*$/],
  [
    "begin",
    /^BEGIN(?: ISOLATION LEVEL (SERIALIZABLE|READ COMMITTED|REPEATABLE READ))?( READ ONLY)?$/,
  ],
  ["commit", /^COMMIT( AND CHAIN)?$/, "ends"],
  ["rollback", /^ROLLBACK( AND CHAIN)?$/, "ends"],
  ["rollback_to", /^ROLLBACK TO (\w+)$/, "ends"],
  ["savepoint", /^SAVEPOINT (\w+)$/],
  ["release", /^RELEASE (\w+)$/],
  ["set", /^SET (\w+) = '?(\w*)'?$/],
  ["reset", /^RESET ([a-z_]+|ROLE)$/],
  ["set", /^SET SESSION (AUTHORIZATION) (DEFAULT)$/],
  ["set_local", /^SET LOCAL (\w+) = '(\w*)'$/],
  ["reset_all", /^RESET ALL$/],
  ["set_transaction", /^SET TRANSACTION ISOLATION LEVEL (SERIALIZABLE|REPEATABLE READ)$/],
  ["constraints", /^SET CONSTRAINTS ALL DEFERRED$/],
  ["settings_check", /^SELECT WHERE CASE WHEN .*$/s],
  ["show", /^SHOW (\w+)$/, "rows"],
  ["prepare_transaction", /^PREPARE TRANSACTION '(\w+)'$/, "ends"],
  ["prepare", /^PREPARE (\w+) AS (.*)$/],
  ["execute", /^EXECUTE (\w+)$/],
  ["deallocate", /^DEALLOCATE (\w+)$/],
  ["discard_all", /^DISCARD ALL$/],
  ["discard_cache", /^DISCARD (PLANS|SEQUENCES)$/],
  ["copy_in", /^COPY t FROM STDIN$/],
  ["copy_out", /^COPY t TO STDOUT$/],
  ["declare", /^DECLARE (\w+) CURSOR FOR SELECT generate_series\(1, (\d+)\)$/],
  ["fetch", /^FETCH (\d+) FROM (\w+)$/, "rows"],
  ["close", /^CLOSE (\w+)$/],
  [
    "cursors",
    /^SELECT pg_catalog\.count\(\*\) FROM pg_catalog\.pg_cursors WHERE name = '(\w+)'$/,
    "rows",
  ],
  ["listen", /^LISTEN (\w+)$/],
  ["notify", /^NOTIFY (\w+)$/],
  [
    "catalog",
    /^(SELECT (?:NULL.* UNION ALL |CASE WHEN|\(SELECT pg_catalog\.|pg_catalog\.\w+\().*)$/s,
    "rows",
  ],
];

/** Parse analysis: rejects what PostgreSQL would reject at Parse. */
export function planOf(sql: string): Plan {
  if (sql.includes("FROM missing")) {
    throw new ModelError("42P01", 'relation "missing" does not exist');
  }
  for (const [kind, pattern, trait] of grammar) {
    const found = pattern.exec(sql.trimEnd());
    if (found === null) continue;
    return {
      kind,
      sql,
      words: found.slice(1).map((word) => word ?? ""),
      returnsRows: trait === "rows",
      ends: trait === "ends",
      parameterCount: sql.includes("$1") ? 1 : 0,
    };
  }
  throw new ModelError("42601", `syntax error at or near "${sql.split(" ")[0]}"`);
}

export type Portal = {
  readonly name: string;
  readonly plan: Plan;
  readonly parameters: readonly string[];
  /** The number of savepoints at its creation. */
  readonly depth: number;
  /** A SELECT takes its snapshot at Bind. */
  readonly visibleRows: number;
  rows: readonly (readonly string[])[] | undefined;
  ran: boolean;
  failed: boolean;
};

export type Result = {
  readonly rows: readonly (readonly string[])[];
  /** Empty: the tag counts the rows that were sent. */
  readonly tag: string;
};

type Savepoint = {
  readonly name: string;
  readonly rows: number;
  readonly settings: ReadonlyMap<string, string>;
  readonly outside: ReadonlyMap<string, string>;
};

const defaults: ReadonlyMap<string, string> = new Map([
  ["application_name", ""],
  ["statement_timeout", "0"],
  ["transaction_isolation", "read committed"],
]);

/** Statements that PostgreSQL runs without a snapshot. */
const blind: ReadonlySet<Plan["kind"]> = new Set([
  ...(["empty", "begin", "commit", "rollback", "savepoint", "rollback_to", "release"] as const),
  ...(["prepare_transaction", "set", "set_local", "set_transaction", "constraints"] as const),
  ...(["reset", "reset_all", "show", "fetch", "listen", "notify"] as const),
]);
/** Statements that PostgreSQL parses and binds without a snapshot. */
const parsedBlindly: ReadonlySet<Plan["kind"]> = new Set([
  ...blind,
  ...(["prepare", "execute", "deallocate", "discard_all", "copy_in", "copy_out", "close"] as const),
]);

const executable: ReadonlySet<Plan["kind"]> = new Set([
  "value",
  "count",
  "series",
  "insert",
  "prepare",
]);

const reported: ReadonlySet<string> = new Set(["application_name"]);

export class SqlSession {
  readonly #store: ModelStore;
  readOnly: boolean;
  readonly statements = new Map<string, Plan>();
  readonly portals = new Map<string, Portal>();
  /** Warnings to send before the response. */
  readonly warnings: ModelError[] = [];
  readonly notifications: string[] = [];
  /** Requests that no server in a cluster should receive. */
  readonly misuse: string[] = [];
  settings = new Map(defaults);
  #block: "none" | "open" | "failed" = "none";
  #started = false;
  #isReadOnlyBlock = false;
  /**
   * What took the transaction's snapshot; `parse` if only a Parse or Bind outside a block did. The
   * isolation level cannot change afterwards.
   */
  #lookedBy: "run" | "parse" | undefined;
  /**
   * The session has met a documented difference of native replication: an isolation level that was
   * rejected because of a Parse outside a block, or DISCARD ALL after an unexecuted Bind.
   */
  differsInReplication = false;
  /** The number of Bind messages in the transaction. */
  #bindCount = 0;
  /** The number of statements started in the transaction. */
  #statementsRun = 0;
  #rows = 0;
  #settingsBefore: ReadonlyMap<string, string> = defaults;
  /** The values to restore when SET LOCAL expires. */
  #outside = new Map<string, string>();
  #savepoints: Savepoint[] = [];
  readonly #listening = new Set<string>();
  #notifying: string[] = [];

  constructor(options: { readonly store: ModelStore; readonly readOnly: boolean }) {
    this.#store = options.store;
    this.readOnly = options.readOnly;
  }

  get status(): "I" | "T" | "E" {
    return this.#block === "none" ? "I" : this.#block === "open" ? "T" : "E";
  }

  get isListening(): boolean {
    return this.#listening.size > 0;
  }

  get depth(): number {
    return this.#savepoints.length;
  }

  /**
   * Settings whose changes are reported to the client. An error immediately rolls them back to the
   * last savepoint.
   */
  *reported(): Generator<readonly [name: string, value: string]> {
    const before = this.#savepoints.at(-1)?.settings ?? this.#settingsBefore;
    const settings = this.#block === "failed" ? before : this.settings;
    for (const name of reported) yield [name, settings.get(name) ?? ""];
  }

  /** Called when a message or statement starts running in a transaction. */
  start(): void {
    if (this.#started) return;
    this.#started = true;
    this.#settingsBefore = new Map(this.settings);
  }

  /** Called when a message or statement with this plan reads data or catalogs. */
  looks({ kind }: Plan, step: "run" | "parse" = "run"): void {
    if ((step === "run" ? blind : parsedBlindly).has(kind)) return;
    if (this.#lookedBy !== "run") this.#lookedBy = this.#block === "none" ? step : "run";
  }

  #setIsolation(level: string): void {
    if (this.settings.get("transaction_isolation") === level) return;
    const rule = "SET TRANSACTION ISOLATION LEVEL must";
    if (this.#lookedBy !== undefined && this.#store.mindsQueries) {
      this.differsInReplication ||= this.#lookedBy === "parse";
      throw new ModelError("25001", `${rule} be called before any query`);
    }
    if (this.depth > 0) throw new ModelError("25001", `${rule} not be called in a subtransaction`);
    if (level === "serializable" && this.readOnly) {
      this.misuse.push("SERIALIZABLE on a standby");
      throw new ModelError("0A000", "cannot use serializable mode in a hot standby");
    }
    this.settings.set("transaction_isolation", level);
  }

  bind(name: string, plan: Plan, parameters: readonly string[]): void {
    this.#bindCount++;
    this.#openPortal(name, plan, parameters);
  }

  #openPortal(name: string, plan: Plan, parameters: readonly string[]): void {
    const { depth } = this;
    const state = { rows: undefined, ran: false, failed: false };
    this.portals.set(name, { name, plan, parameters, depth, visibleRows: this.#count, ...state });
  }

  /** The rows that a new snapshot shows. */
  get #count(): number {
    return this.#store.rows + this.#rows;
  }

  refuseWhenFailed(plan: Plan): void {
    if (this.#block !== "failed" || plan.ends) return;
    throw new ModelError(
      "25P02",
      "current transaction is aborted, commands ignored until end of transaction block",
    );
  }

  /** Ends an implicit transaction, at Sync or the end of a simple query. */
  endImplicit(): void {
    if (this.#block === "none" && this.#started) this.#end(true);
  }

  abort(): void {
    if (this.#block === "none") {
      if (this.#started) this.#end(false);
      return;
    }
    this.#block = "failed";
    for (const portal of this.portals.values()) {
      if (portal.depth >= this.depth) portal.failed = true;
    }
  }

  #end(commit: boolean): void {
    if (commit) this.#store.rows += this.#rows;
    else this.settings = new Map(this.#settingsBefore);
    if (commit) for (const [name, value] of this.#outside) this.settings.set(name, value);
    this.#outside.clear();
    if (commit) this.notifications.push(...this.#notifying);
    this.#notifying = [];
    this.#rows = 0;
    this.#savepoints = [];
    this.#block = "none";
    this.#isReadOnlyBlock = false;
    this.#started = false;
    this.#lookedBy = undefined;
    this.#statementsRun = this.#bindCount = 0;
    this.settings.set("transaction_isolation", "read committed");
    this.portals.clear();
  }

  run(plan: Plan, parameters: readonly string[], visibleRows = this.#count): Result {
    const word = plan.words[0] ?? "";
    const value = word === "$1" ? (parameters[0] ?? "") : word;
    this.looks(plan);
    if (plan.kind !== "empty") this.#statementsRun++;
    switch (plan.kind) {
      case "empty":
        return { rows: [], tag: "" };
      case "value":
        return one(value);
      case "divide":
        if (value === "0") throw new ModelError("22012", "division by zero");
        return one("1");
      case "count":
        return one(String(visibleRows));
      case "series":
        return series(Number(word));
      case "nextval":
        this.#write("nextval()");
        return one(String(++this.#store.sequence));
      case "insert":
        this.#write("INSERT");
        if (value === "bad") throw new ModelError("23514", "new row violates a check constraint");
        this.#store.executed.set(plan.sql, (this.#store.executed.get(plan.sql) ?? 0) + 1);
        this.#rows++;
        return done("INSERT 0 1");
      case "update":
        this.#write("UPDATE");
        return done(`UPDATE ${this.#rows}`);
      case "deadlock":
        this.#write("UPDATE");
        throw new ModelError("40P01", "deadlock detected");
      case "alter":
        this.#write("ALTER TABLE");
        return done("ALTER TABLE");
      case "lasting": // No rollback undoes it, and the tests count it as a row.
        this.#store.rows++;
        return done(plan.sql.split(" ", 2).join(" "));
      case "create_as":
        this.#write("CREATE TABLE AS");
        return done(`SELECT ${this.#execute(word).rows.length}`);
      case "copy_in":
        this.#write("COPY FROM");
        return done("COPY 0");
      case "copy_out":
        return { rows: series(this.#count).rows, tag: "" };
      case "begin":
      case "commit":
      case "rollback":
      case "prepare_transaction":
      case "savepoint":
      case "rollback_to":
      case "release":
        return this.#control(plan, word);
      case "set":
        this.settings.set(word, plan.words[1] ?? "");
        this.#outside.delete(word);
        return done("SET");
      case "set_local":
        if (this.#block === "none")
          this.#warn("25P01", "SET LOCAL can only be used in transaction blocks");
        if (!this.#outside.has(word)) this.#outside.set(word, this.settings.get(word) ?? "");
        this.settings.set(word, plan.words[1] ?? "");
        return done("SET");
      case "reset":
        this.settings.set(word, defaults.get(word) ?? "");
        this.#outside.delete(word);
        return done("RESET");
      case "reset_all":
        for (const [name, value] of defaults)
          if (name !== "transaction_isolation") this.settings.set(name, value);
        this.#outside.clear();
        return done("RESET");
      case "set_transaction":
        if (this.#block === "none")
          this.#warn("25P01", "SET TRANSACTION can only be used in transaction blocks");
        this.#setIsolation(word.toLowerCase());
        return done("SET");
      case "settings_check":
        return done("SELECT 0");
      case "constraints":
        if (this.#block === "none")
          this.#warn("25P01", "SET CONSTRAINTS can only be used in transaction blocks");
        return done("SET CONSTRAINTS");
      case "show":
        return { ...one(this.settings.get(word) ?? ""), tag: "SHOW" };
      case "prepare":
      case "execute":
      case "deallocate":
      case "discard_all":
        return this.#prepared(plan, word);
      case "declare":
      case "fetch":
      case "close":
        return this.#cursor(plan, word);
      case "cursors":
        return one(this.portals.has(word) ? "1" : "0");
      case "discard_cache":
        return done(`DISCARD ${word}`);
      case "listen":
        this.#write("LISTEN");
        this.#listening.add(word);
        return done("LISTEN");
      case "notify":
        this.#write("NOTIFY");
        if (this.#listening.has(word)) this.#notifying.push(word);
        return done("NOTIFY");
      case "catalog":
        if (this.settings.get("statement_timeout") === "1ms")
          throw new ModelError("57014", "canceling statement due to statement timeout");
        return { rows: [catalogRow(plan.sql, this.settings)], tag: "" };
    }
  }

  copied(rows: number): void {
    this.#rows += rows;
  }

  #write(what: string): void {
    if (this.readOnly) this.misuse.push(`${what} on a standby`);
    else if (!this.#isReadOnlyBlock || what === "LISTEN" || what === "NOTIFY") return;
    throw new ModelError("25006", `cannot execute ${what} in a read-only transaction`);
  }

  #control(plan: Plan, word: string): Result {
    switch (plan.kind) {
      case "begin":
        if (this.#block === "open") {
          this.#warn("25001", "there is already a transaction in progress");
        }
        if (word !== "") this.#setIsolation(word.toLowerCase());
        this.#isReadOnlyBlock ||= plan.words[1] !== "";
        this.#block = "open";
        return done("BEGIN");
      case "commit":
      case "rollback":
        return this.#finish(plan.kind === "commit", word !== "");
      case "prepare_transaction":
        return this.#prepareTransaction();
      case "savepoint":
        this.#requireBlock("SAVEPOINT");
        this.#savepoints.push({
          name: word,
          rows: this.#rows,
          settings: new Map(this.settings),
          outside: new Map(this.#outside),
        });
        return done("SAVEPOINT");
      case "release":
        this.#requireBlock("RELEASE SAVEPOINT");
        this.#savepoints.length = this.#savepointAt(word);
        return done("RELEASE");
      default:
        return this.#rollBackTo(word);
    }
  }

  #finish(commit: boolean, chain: boolean): Result {
    const name = commit ? "COMMIT" : "ROLLBACK";
    if (this.#block === "none") {
      if (chain) this.#requireBlock(`${name} AND CHAIN`);
      this.#warn("25P01", "there is no transaction in progress");
      this.#end(commit);
      return done(name);
    }
    const commits = commit && this.#block === "open";
    const isolation = this.settings.get("transaction_isolation") ?? "";
    const isReadOnly = this.#isReadOnlyBlock;
    this.#end(commits);
    if (chain) {
      this.#isReadOnlyBlock = isReadOnly;
      this.start();
      this.#block = "open";
      this.settings.set("transaction_isolation", isolation);
    }
    return done(commits ? "COMMIT" : "ROLLBACK");
  }

  /** These tests never commit it, so its writes never become visible. */
  #prepareTransaction(): Result {
    if (this.#block !== "open") return this.#finish(false, false);
    this.#rows = 0;
    this.#end(true);
    return done("PREPARE TRANSACTION");
  }

  #rollBackTo(name: string): Result {
    this.#requireBlock("ROLLBACK TO SAVEPOINT");
    const index = this.#savepointAt(name);
    const savepoint = this.#savepoints[index] as Savepoint;
    this.#savepoints.length = index + 1;
    this.#rows = savepoint.rows;
    this.settings = new Map(savepoint.settings);
    this.#outside = new Map(savepoint.outside);
    this.#block = "open";
    for (const portal of this.portals.values()) {
      if (portal.depth > index) this.portals.delete(portal.name);
    }
    return done("ROLLBACK");
  }

  #savepointAt(name: string): number {
    const index = this.#savepoints.findLastIndex((each) => each.name === name);
    if (index < 0) throw new ModelError("3B001", `savepoint "${name}" does not exist`);
    return index;
  }

  #requireBlock(what: string): void {
    if (this.#block !== "none") return;
    throw new ModelError("25P01", `${what} can only be used in transaction blocks`);
  }

  #warn(code: string, message: string): void {
    this.warnings.push(new ModelError(code, message));
  }

  #prepared(plan: Plan, name: string): Result {
    switch (plan.kind) {
      case "prepare":
        if (this.statements.has(name)) throw duplicateStatement(name);
        this.statements.set(name, { ...planOf(plan.words[1] ?? ""), isFromSql: true });
        return done("PREPARE");
      case "execute":
        return this.#execute(name);
      case "deallocate":
        if (name === "ALL") this.#dropNamed();
        else if (!this.statements.delete(name)) throw unknownStatement(name);
        return done(name === "ALL" ? "DEALLOCATE ALL" : "DEALLOCATE");
      default: {
        if (this.#block !== "none" || (this.#statementsRun > 1 && this.#store.mindsQueries)) {
          const message = "DISCARD ALL cannot run inside a transaction block";
          throw new ModelError("25001", message);
        }
        const isBound = this.portals.values().some((portal) => portal.plan === plan);
        this.differsInReplication ||= this.#bindCount > Number(isBound);
        this.#dropNamed();
        this.portals.clear();
        this.settings = new Map(defaults);
        this.#listening.clear();
        this.#end(true); // PostgreSQL commits this at once
        return done("DISCARD ALL");
      }
    }
  }

  /** EXECUTE has the current columns of its statement, or none if the statement is missing. */
  withColumns(plan: Plan): Plan {
    if (plan.kind !== "execute") return plan;
    return { ...plan, returnsRows: this.statements.get(plan.words[0] ?? "")?.returnsRows ?? false };
  }

  #execute(name: string): Result {
    const known = this.statements.get(name);
    if (known === undefined) throw unknownStatement(name);
    if (!executable.has(known.kind)) {
      throw new ModelError("0A000", "EXECUTE does not support utility statements");
    }
    return this.run(known, []);
  }

  /** SQL cannot deallocate the unnamed statement. */
  #dropNamed(): void {
    for (const name of this.statements.keys()) if (name !== "") this.statements.delete(name);
  }

  #cursor(plan: Plan, word: string): Result {
    switch (plan.kind) {
      case "declare": {
        this.#requireBlock("DECLARE CURSOR");
        if (this.portals.has(word)) throw duplicateCursor(word);
        const inner = planOf(`SELECT generate_series(1, ${plan.words[1]})`);
        this.#openPortal(word, inner, []);
        return done("DECLARE CURSOR");
      }
      case "fetch": {
        const portal = this.portals.get(plan.words[1] ?? "");
        if (portal === undefined) {
          throw new ModelError("34000", `cursor "${plan.words[1]}" does not exist`);
        }
        portal.rows ??= this.run(portal.plan, [], portal.visibleRows).rows;
        const rows = portal.rows.slice(0, Number(word));
        portal.rows = portal.rows.slice(rows.length);
        return { rows, tag: `FETCH ${rows.length}` };
      }
      default:
        if (word === "ALL") this.portals.clear();
        else if (!this.portals.delete(word)) {
          throw new ModelError("34000", `cursor "${word}" does not exist`);
        }
        return done("CLOSE CURSOR");
    }
  }
}

export const unknownStatement = (name: string): ModelError =>
  new ModelError(
    "26000",
    name === ""
      ? "unnamed prepared statement does not exist"
      : `prepared statement "${name}" does not exist`,
  );
export const duplicateStatement = (name: string): ModelError =>
  new ModelError("42P05", `prepared statement "${name}" already exists`);
export const duplicateCursor = (name: string): ModelError =>
  new ModelError("42P03", `cursor "${name}" already exists`);

const done = (tag: string): Result => ({ rows: [], tag });
const one = (value: string): Result => ({ rows: [[value]], tag: "" });
const series = (count: number): Result => ({
  rows: Array.from({ length: count }, (_, index) => [String(index + 1)]),
  tag: "",
});
