/**
 * Detects session state on a pooled connection. Statement analysis shows whether there may be any.
 * The server is then queried for settings, which follow the client, and for backend-local objects,
 * which pin the connection.
 */

import { PgpoolError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { lastingAmong } from "../../core/sql/analysis/own_functions.ts";
import { isTransactionMode, settingName } from "../../core/sql/analysis/tree_findings.ts";
import { STATEMENT_STRING } from "../../core/sql/analysis/unparsed_texts.ts";
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { discardsAll } from "../../core/sql/syntax/statement.ts";
import { selectWithoutJit } from "../../core/sql/syntax/without_jit.ts";
import { isAscii } from "../../core/wire/encodings.ts";
import { decodeText } from "../../core/wire/text.ts";
import { catalogOid, EQUALS } from "../cache/catalog_names.ts";
import { fetches, mayHoldSeveral, runsCode } from "../session/protocol/effects.ts";
import { codeVersionSql } from "./code/code_summary.ts";
import { changedSql } from "./code/function_settings.ts";
import { hiddenInReadsSql, hiddenInWritesSql } from "./code/hidden_code.ts";
import {
  AUTHORIZATION,
  literal,
  PLAINLY,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "./session_settings.ts";

/** The result of an inspection. */
export type Remains = {
  readonly settings: SessionSettings;
  /** Settings that require privileges. */
  readonly privileged: readonly string[];
  /** Settings changed by code with privileges that the client lacks, so they cannot be replayed. */
  readonly unmovable: ReadonlyMap<string, string>;
  /** Undefined if the connection need not be pinned. */
  readonly bond: string | undefined;
  /** Whether the server's process has ever had a temporary object. */
  readonly hasTemporarySchema: boolean;
  /** Whether ALTER ROLE has given the connection a role. */
  readonly hasFirstRole: boolean;
  /** How many prepared statements it has. */
  readonly statements: number;
  /** Whether SQL PREPARE created any of them. */
  readonly bySql: boolean;
  /** Whether writes, and reads, may change state implicitly; undefined if not queried. */
  readonly hidden: boolean | undefined;
  readonly hiddenInReads: boolean | undefined;
  /** The value of `codeVersionSql`; undefined when it was not in the query. */
  readonly functionsVersion: string | undefined;
};

/** What to query besides pg_settings. */
export type Question = {
  /** Custom settings that the client has set. */
  readonly own: readonly string[];
  /** Custom settings that a function may have set. */
  readonly suspected: readonly string[];
  /** Whether to check views, policies, defaults and constraints for stateful calls. */
  readonly hidden: boolean;
  /** Whether to include `codeVersionSql`. */
  readonly functions: boolean;
};

/** Terminates a client whose session state on a node cannot be restored. */
export class SessionStateLost extends PgpoolError {
  override readonly sqlstate = "57P01";
  override readonly severity = "FATAL";

  constructor(node: NodeId) {
    super(`unable to restore the state of the session from DB node ${node}`, {
      detail: "Its last transaction may have changed settings or made temporary objects there.",
      hint: "Connect again.",
    });
  }
}

/**
 * Whether a statement may change a setting, create a temporary object, take a lock or run
 * user-defined code. Unanalyzed SQL may do any of these.
 */
export const mayLeave = (facts: StatementFacts): boolean =>
  facts.runs.length > 0 || facts.redefines !== "nothing" || mayLeaveByItself(facts);

/** Whether only the functions or the procedure that the statement calls may change the session. */
export function mayLeaveOnlyByCalls(facts: StatementFacts): boolean {
  const { statement, multiStatement, redefines, runs } = facts;
  if (runs.length === 0 || mayLeaveByItself(facts)) return false;
  const isCall = statement.kind === "other" && statement.tag === "CallStmt" && !multiStatement;
  return isCall || redefines === "nothing";
}

function mayLeaveByItself({
  statement,
  isAnalysed,
  leaves,
  leavesOnlyLocal,
}: StatementFacts): boolean {
  if (statement.kind === "unparsable" || !isAnalysed) return true;
  return leaves !== "nothing" && !leavesOnlyLocal;
}

/** Whether the statement may remove a pin reason. */
export function mayLoosen(facts: StatementFacts, sql: string): boolean {
  if (facts.multiStatement) return true;
  switch (facts.statement.kind) {
    case "transaction":
    case "set":
    case "show":
    case "empty":
      return false;
    case "write":
    case "copy":
    case "select":
      return /advisory_unlock/i.test(sql);
    default:
      return !fetches(facts);
  }
}

/** Whether a statement may deallocate all prepared statements. */
export const mayForgetAll = ({ statement, deallocates }: StatementFacts): boolean =>
  discardsAll(statement) ||
  (statement.kind === "deallocate" && statement.name === undefined) ||
  deallocates.includes("");

/** A reason to pin until disconnect, such as a loaded library, which no query can detect. */
export function lastingBond(facts: StatementFacts, sql: string): string | undefined {
  const { statement } = facts;
  if (statement.kind === "other" && statement.tag === "LoadStmt") return "loaded library";
  const names = namesSet(facts, sql);
  if (names.includes("seed") || /\bsetseed\s*\(/i.test(sql)) return "setseed()";
  // The code of a DO block usually closes what it has opened.
  const isBlock = !facts.multiStatement && statement.kind === "other" && statement.tag === "DoStmt";
  const called = isBlock ? undefined : lastingAmong(facts.runs);
  if (called !== undefined) return `${called}()`;
  if (names.includes(undefined)) return "set_config() of a computed name";
  // pgpool would have to convert the name from the client's encoding.
  return names.every((name) => isAscii(name ?? "")) ? undefined : "name of a setting beyond ASCII";
}

/** Custom setting names in the SQL, such as `app.user`. pg_settings omits these. */
export const ownSettingsIn = (facts: StatementFacts, sql: string): readonly string[] =>
  namesSet(facts, sql).filter(
    (name): name is string => name?.includes(".") === true && isAscii(name),
  );

/** Settings that the SQL may change at session level. Undefined stands for a computed name. */
function namesSet(facts: StatementFacts, sql: string): readonly (string | undefined)[] {
  const names = facts.settingChanges.flatMap(({ name, isLocal }) => (isLocal ? [] : [name]));
  return mayHoldCode(facts, sql) ? [...names, ...namesInCode(sql)] : names;
}

/** Whether the SQL may change settings that the parser did not find. */
function mayHoldCode(facts: StatementFacts, sql: string): boolean {
  if (!facts.isAnalysed) return mayHoldSeveral(facts) || facts.setsHere !== "nothing";
  return facts.multiStatement ? beginsCode.test(sql) : mayHoldSeveral(facts) || runsCode(facts);
}

/** `set_config` may appear in a string that a function executes. */
const beginsCode = /\b(do|call|function|procedure|set_config)\b/i;

/** Like `namesSet`, for unparsed code such as a DO block. May return false positives. */
export function namesInCode(code: string): readonly (string | undefined)[] {
  const names = [...code.matchAll(settingInCode)].map(([, plain, quoted]) =>
    settingName((plain ?? quoted ?? "").replaceAll('"', "")),
  );
  return setsComputedName(code) ? [...names, undefined] : names;
}

const part = '(?:"[^"]+"|[\\w$\\x80-\\uffff]+)';
/** Quotes are doubled inside a string literal. */
const settingInCode = new RegExp(
  `\\bset\\s+(?:session\\s+)?(${part}(?:\\.${part})+|"[^".]+\\.[^"]+")|\\bset_config\\s*\\(\\s*E?'{1,4}([^'.]+\\.[^']+)'`,
  "gi",
);
/** A call whose first argument is not a literal. Captures from the opening parenthesis. */
const computedCall =
  /\bset_config\s*(?=(\((?!\s*E?'{1,4}[^']{1,200}'{1,4}(?:::\w+)?\s*,).{0,500}))/gis;
/** A dynamic SET whose name comes from format() or ||. */
const computedSet = new RegExp(
  String.raw`${STATEMENT_STRING}set\s+(?:session\s+)?(?:\w+\.)?(?:%|'+\s*\|\|)`,
  "i",
);

function setsComputedName(code: string): boolean {
  for (const [, call = ""] of code.matchAll(computedCall))
    if (!/,\s*true\s*$/i.test(argumentsOf(call))) return true;
  return computedSet.test(code);
}

/** The text between the first parenthesis and its counterpart. */
function argumentsOf(call: string): string {
  const from = call.indexOf("(") + 1;
  for (let at = from, depth = 1; at < call.length; at++) {
    if (call[at] === "(") depth++;
    else if (call[at] === ")" && --depth === 0) return call.slice(from, at);
  }
  return "";
}

const hasTemporarySchemaSql = "pg_catalog.pg_my_temp_schema() OPERATOR(pg_catalog.<>) '0'";

export const hasLocksSql = `EXISTS (SELECT FROM pg_catalog.pg_locks
  WHERE locktype ${EQUALS} 'advisory' AND pid ${EQUALS} pg_catalog.pg_backend_pid())`;

/** Reads the value of `inHex`. */
export const fromHex = (column: string): string => decodeText(Buffer.from(column, "hex"));

/** A query that returns one row with one column. */
export function remainsSql({ own, suspected, hidden, functions }: Question): string {
  const named = own.flatMap((name) => [
    literal(name),
    `pg_catalog.current_setting(${literal(name)}, true)`,
  ]);
  const columns = [
    `'set', (SELECT pg_catalog.json_agg(pg_catalog.json_build_array(name, pg_catalog.current_setting(name), context, usual))
       FROM listed WHERE source ${EQUALS} 'session')`,
    "'superuser', pg_catalog.current_setting('is_superuser')",
    "'role', pg_catalog.current_setting('role')",
    "'user', session_user",
    `'own', pg_catalog.json_object(ARRAY[${named.join(", ")}]::pg_catalog.text[])`,
    `'temporarySchema', ${hasTemporarySchemaSql}`,
    `'temporary', ${hasTemporarySchemaSql} AND EXISTS (SELECT FROM pg_catalog.pg_depend
       WHERE refclassid ${EQUALS} ${catalogOid("pg_namespace")} AND refobjid ${EQUALS} pg_catalog.pg_my_temp_schema())`,
    "'channels', EXISTS (SELECT pg_catalog.pg_listening_channels())",
    `'locks', ${hasLocksSql}`,
    "'cursors', EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE is_holdable)",
    "'statements', (SELECT pg_catalog.count(*) FROM pg_catalog.pg_prepared_statements)",
    "'bySql', EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE from_sql)",
  ];
  if (hidden)
    columns.push(`'hidden', ${hiddenInWritesSql}`, `'hiddenInReads', ${hiddenInReadsSql}`);
  if (functions) columns.push(`'functionsVersion', ${codeVersionSql}`);
  if (suspected.length > 0) columns.push(`'suspected', ${changedSql(suspected, "listed")}`);
  // Before the November 2024 minor releases, reverting the next call would restore a role that
  // DISCARD ALL had reset.
  columns.push(
    `'noRole', CASE WHEN pg_catalog.current_setting('role') ${EQUALS} 'none' THEN pg_catalog.set_config('role', 'none', false) END`,
  );
  // ALTER ROLE may have given the connection a role. This call changes the role until the query ends, so it comes last.
  columns.push("'firstRole', pg_catalog.set_config('role', NULL, true)");
  const answer = `pg_catalog.json_build_object(${columns.join(", ")})::pg_catalog.text`;
  const listed = `SELECT name, context, source, setting ${EQUALS} reset_val AS usual FROM pg_catalog.pg_settings`;
  const select =
    hidden || functions ? selectWithoutJit([inHex(answer)]) : `SELECT ${inHex(answer)}`;
  return `${PLAINLY}; WITH listed AS (${listed}) ${select}`;
}

/** `isDefault`: RESET would not change the value. */
type Listed = readonly [name: string, value: string, context: string, isUsual: boolean];

type Told = {
  readonly set: readonly Listed[] | null;
  readonly superuser: "on" | "off";
  readonly role: string;
  readonly firstRole: string;
  readonly user: string;
  readonly own: { readonly [name: string]: string | null };
  readonly temporarySchema: boolean;
  readonly temporary: boolean;
  readonly channels: boolean;
  readonly locks: boolean;
  readonly cursors: boolean;
  readonly statements: number;
  readonly bySql: boolean;
  readonly hidden?: boolean;
  readonly hiddenInReads?: boolean;
  readonly functionsVersion?: string;
  readonly suspected?: { readonly [name: string]: string } | null;
};

/** What is known about the connection before the inspection. */
export type Known = {
  readonly user: string;
  /** Whether the client set this value explicitly, even if it equals the default. */
  isChosen(name: string, value: string): boolean;
  /** Whether the client, or pgpool on its behalf, assigned this setting. */
  isAssigned(name: string): boolean;
  /** The client's statement_timeout, if the query ran with another one. */
  readonly timeout?: string | undefined;
};

/** Parses the result of `sessionStateSql`. */
export function remainsIn(column: string | undefined, known: Known): Remains {
  const { user, isChosen, isAssigned, timeout } = known;
  const told = JSON.parse(fromHex(column ?? "")) as Told;
  const values = new Map<string, string>();
  const unmovable = new Map<string, string>();
  const privileged: string[] = [];
  for (const [spelled, value, context, isUsual] of told.set ?? []) {
    const name = settingName(spelled);
    if (isTransactionMode(name)) continue; // set by the inspection query itself
    const maySet = context === "user" || (context === "superuser" && told.superuser === "on");
    if (maySet || isAssigned(name)) values.set(name, value);
    else if (!isUsual) unmovable.set(name, value);
    if (context !== "user") privileged.push(name);
  }
  for (const [name, value] of Object.entries({ ...told.suspected, ...told.own })) {
    if (value !== null && (value !== "" || isChosen(name, value))) values.set(name, value);
  }
  if (timeout !== undefined) values.set("statement_timeout", timeout);
  if (told.user !== user) values.set(AUTHORIZATION, told.user);
  // Changing the session user clears the default role.
  const usualRole = told.user === user ? told.firstRole : "none";
  if (told.role !== usualRole || isChosen(ROLE, told.role)) values.set(ROLE, told.role);
  const { statements, bySql, hidden, hiddenInReads, functionsVersion } = told;
  const ofSession = {
    settings: settingsOf(values),
    privileged,
    unmovable,
    bond: unmovable.size > 0 ? UNMOVABLE : bondOf(told),
    hasTemporarySchema: told.temporarySchema,
    hasFirstRole: told.firstRole !== "none",
    statements,
    bySql,
  };
  return {
    ...ofSession,
    hidden,
    hiddenInReads,
    functionsVersion,
  };
}

const UNMOVABLE = "privileged setting";
export const UNREADABLE = "settings that cannot be read";

/** Whether SET or RESET may remove this pin reason. */
export const isAboutSettings = (bond: string | undefined): boolean =>
  bond === UNMOVABLE || bond === UNREADABLE;

/** `pinReasonOf` returns this only if there is no other reason. */
export const ONLY_LOCKS = "advisory lock";

function bondOf({ temporary, channels, locks, cursors }: Told): string | undefined {
  if (temporary) return "temporary table";
  if (channels) return "LISTEN";
  if (cursors) return "cursor WITH HOLD";
  return locks ? ONLY_LOCKS : undefined;
}
