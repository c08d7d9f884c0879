/**
 * Detects session state on a pooled connection. Statement analysis shows whether there may be any.
 * The server is then queried for settings, which follow the client, and for backend-local objects,
 * which pin the connection.
 */

import { PgpoolError } from "../../../core/base/errors.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { findPinningFunction } from "../../../core/sql/analysis/builtin_functions.ts";
import {
  preparedStatement,
  stateOfSetting,
  type UntrackedState,
} from "../../../core/sql/analysis/code/untracked_state.ts";
import { analyzeStatementCode } from "../../../core/sql/analysis/statement_code.ts";
import { isTransactionMode, settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { mayCreateTempFunction } from "../../../core/sql/analysis/unparsed_sql.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { isAscii } from "../../../core/wire/encodings.ts";
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";
import { isCallOrDo, isFetch, mayBeMultiStatement } from "../../protocol/effects.ts";
import { fromHex, literal, SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import {
  AUTHORIZATION,
  ROLE,
  type SessionSettings,
  settingsOf,
} from "../../server/session_settings.ts";
import type { PinReason } from "../pin_reason.ts";
import { pinReasonOf, type SessionObjects, sessionObjectFields } from "./session_objects.ts";

/** The result of an inspection. */
export type SessionState = {
  readonly settings: SessionSettings;
  /** Settings that require privileges. */
  readonly privileged: readonly string[];
  /** Settings changed by code with privileges that the client lacks, so they cannot be replayed. */
  readonly nonTransferable: ReadonlyMap<string, string>;
  /** Undefined if the connection need not be pinned. */
  readonly pinReason: PinReason | undefined;
  /** Whether the server's process has ever had a temporary object. */
  readonly hasTemporarySchema: boolean;
  /** Whether ALTER ROLE has given the connection a role. */
  readonly hasDefaultRole: boolean;
  /** How many prepared statements it has. */
  readonly statements: number;
  /** Whether SQL PREPARE created any of them. */
  readonly bySql: boolean;
};

/** What to query besides pg_settings. */
export type InspectOptions = {
  /** Custom settings that the client has set. */
  readonly own: readonly string[];
  /** Custom settings that a function may have set. */
  readonly suspected: readonly string[];
  /** Custom settings that are read somewhere, and that dynamic SQL may have set. */
  readonly read?: readonly string[];
};

/** Terminates a client whose session state on a node cannot be restored. */
export class SessionStateLost extends PgpoolError {
  override readonly sqlstate = "57P01";
  override readonly severity = "FATAL";

  constructor(node: NodeId) {
    super(`unable to restore the state of the session from DB node ${node}`, {
      detail: "Its last transaction may have changed settings or created temporary objects there.",
      hint: "Connect again.",
    });
  }
}

/**
 * Whether a statement may change a setting, create a temporary object, take a lock or run
 * user-defined code. Unanalyzed SQL may do any of these.
 */
export const mayChangeState = (analysis: StatementAnalysis): boolean =>
  analysis.userFunctions.length > 0 ||
  analysis.ddlScope !== "nothing" ||
  (analysis.statement.kind === "other" && analysis.statement.tag === "RefreshMatViewStmt") ||
  changesStateDirectly(analysis);

/** Whether only the functions or the procedure that the statement calls may change the session. */
export function changesStateOnlyByCalls(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, ddlScope, userFunctions } = analysis;
  if (userFunctions.length === 0 || changesStateDirectly(analysis)) return false;
  const isCall = statement.kind === "other" && statement.tag === "CallStmt" && !multiStatement;
  return isCall || ddlScope === "nothing";
}

function changesStateDirectly({
  statement,
  isAnalysed,
  stateLevel,
  hasOnlyLocalState,
}: StatementAnalysis): boolean {
  if (statement.kind === "unparsable" || !isAnalysed) return true;
  return stateLevel !== "nothing" && !hasOnlyLocalState;
}

/** Whether the statement may remove a pin reason. */
export function mayUnpin(analysis: StatementAnalysis, sql: string): boolean {
  if (analysis.multiStatement) return true;
  switch (analysis.statement.kind) {
    case "transaction":
    case "set":
    case "show":
    case "empty":
      return false;
    case "write":
    case "copy":
    case "select":
      return /advisory_unlock|origin_session_reset|drop_replication_slot/i.test(sql);
    default:
      return !isFetch(analysis);
  }
}

/** Whether a statement may deallocate all prepared statements. */
export const mayDeallocateAll = ({ statement, deallocates }: StatementAnalysis): boolean =>
  discardsAll(statement) ||
  (statement.kind === "deallocate" && statement.name === undefined) ||
  deallocates.includes("");

/** The untracked state that the SQL itself may create, including that of a DO block. */
export function untrackedStateOf(analysis: StatementAnalysis, sql: string): UntrackedState[] {
  const names = analysis.settingChanges
    .filter(({ to, isLocal }) => !isLocal && to !== "reset")
    .map(({ name }) => name);
  // The scan also finds the prefix of a computed name.
  const states = names.flatMap((name) => (name === undefined ? [] : (stateOfSetting(name) ?? [])));
  const needsScan =
    names.includes(undefined) ||
    mayContainCode(analysis, sql) ||
    findPinningFunction(analysis.userFunctions) !== undefined ||
    /\b(?:setseed|load)\b/i.test(sql);
  if (!needsScan) return states;
  // The client's own PREPARE is repeated on each connection.
  const isTracked = (state: UntrackedState) =>
    state === preparedStatement && analysis.prepares.length > 0;
  return [
    ...states,
    ...analyzeStatementCode(sql)
      .untrackedState.values()
      .filter((each) => !isTracked(each)),
  ];
}

/** The custom settings that the operator has listed. */
export const listedSettings = ({ custom_setting_list }: Config): readonly string[] =>
  custom_setting_list.map((name) => name.toLowerCase());

/** Custom setting names in the SQL, such as `app.user`. pg_settings omits these. */
export function customSettingsIn(
  analysis: StatementAnalysis,
  sql: string,
  passed: readonly string[] = [],
): readonly string[] {
  const names = analysis.settingChanges.flatMap(({ name, isLocal }) =>
    isLocal ? [] : (name ?? []),
  );
  if (mayContainCode(analysis, sql)) names.push(...namesInCode(sql));
  names.push(...passed.flatMap(namesInCode));
  return names.filter((name) => name.includes(".") && isAscii(name));
}

/** Whether the SQL may change settings that the parser did not find. */
function mayContainCode(analysis: StatementAnalysis, sql: string): boolean {
  if (!analysis.isAnalysed)
    return mayBeMultiStatement(analysis) || analysis.nodeSettingScope !== "nothing";
  return analysis.multiStatement
    ? beginsCode.test(sql)
    : mayBeMultiStatement(analysis) ||
        isCallOrDo(analysis) ||
        (analysis.ddlScope === "temporary" && mayCreateTempFunction(sql));
}

/** `set_config` may appear in a string that a function executes. */
const beginsCode = /\b(do|call|function|procedure|set_config)\b/i;

/** The custom settings in unparsed code such as a DO block. May return false positives. */
export const namesInCode = (code: string): readonly string[] =>
  [...code.matchAll(settingInCode)].map(([, unquoted, quoted]) =>
    settingName((unquoted ?? quoted ?? "").replaceAll('"', "")),
  );

const part = '(?:"[^"]+"|[\\w$\\x80-\\uffff]+)';
/** Quotes are doubled inside a string literal. */
const settingInCode = new RegExp(
  `\\bset\\s+(?:session\\s+)?(${part}(?:\\.${part})+|"[^".]+\\.[^"]+")|\\bset_config\\s*\\(\\s*E?'{1,4}([^'.]+\\.[^']+)'`,
  "gi",
);

/**
 * An SQL expression: an object with those of the settings that differ from what a RESET would give,
 * except for those in `listed`. It resets them until the query ends.
 */
const changedSql = (names: readonly string[]): string => `(
  SELECT pg_catalog.json_object_agg(name, value)
  FROM (SELECT name, pg_catalog.current_setting(name, true) AS value
    FROM pg_catalog.unnest(ARRAY[${names.map(literal).join(", ")}]) AS name OFFSET 0) AS suspected
  WHERE CASE WHEN value IS NULL THEN false
    WHEN name ${EQUALS} ANY (SELECT pg_catalog.lower(name COLLATE pg_catalog."C") FROM listed) THEN false
    ELSE value OPERATOR(pg_catalog.<>) pg_catalog.set_config(name, NULL, true) END)`;

/** A query that returns one row with one column. */
export function sessionStateSql({ own, suspected, read = [] }: InspectOptions): string {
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
    sessionObjectFields(),
  ];
  const others = [...suspected, ...read];
  if (others.length > 0) columns.push(`'suspected', ${changedSql(others)}`);
  // Before the November 2024 minor releases, reverting the next call would restore a role that
  // DISCARD ALL had reset.
  columns.push(
    `'noRole', CASE WHEN pg_catalog.current_setting('role') ${EQUALS} 'none' THEN pg_catalog.set_config('role', 'none', false) END`,
  );
  // ALTER ROLE may have given the connection a role. This call changes the role until the query ends, so it comes last.
  columns.push("'firstRole', pg_catalog.set_config('role', NULL, true)");
  const result = `pg_catalog.json_build_object(${columns.join(", ")})::pg_catalog.text`;
  const listed = `SELECT name, context, source, setting ${EQUALS} reset_val AS usual FROM pg_catalog.pg_settings`;
  return `${SET_READ_COMMITTED}; WITH listed AS (${listed}) SELECT ${inHex(result)}`;
}

/** `isDefault`: RESET would not change the value. */
type SettingRow = readonly [name: string, value: string, context: string, isUsual: boolean];

type StateJson = SessionObjects & {
  readonly set: readonly SettingRow[] | null;
  readonly superuser: "on" | "off";
  readonly role: string;
  readonly firstRole: string;
  readonly user: string;
  readonly own: { readonly [name: string]: string | null };
  readonly suspected?: { readonly [name: string]: string } | null;
};

/** What is known about the connection before the inspection. */
export type InspectContext = {
  readonly user: string;
  /** Whether the client set this value explicitly, even if it equals the default. */
  isChosen(name: string, value: string): boolean;
  /** Whether the client, or pgpool on its behalf, assigned this setting. */
  isAssigned(name: string): boolean;
  /** The client's statement_timeout, if the query ran with another one. */
  readonly timeout?: string | undefined;
};

/** Parses the result of `sessionStateSql`. */
export function parseSessionState(
  column: string | undefined,
  context: InspectContext,
): SessionState {
  const { user, isChosen, isAssigned, timeout } = context;
  const json = JSON.parse(fromHex(column ?? "")) as StateJson;
  const values = new Map<string, string>();
  const nonTransferable = new Map<string, string>();
  const privileged: string[] = [];
  for (const [rawName, value, context, isDefault] of json.set ?? []) {
    const name = settingName(rawName);
    if (isTransactionMode(name)) continue; // set by the inspection query itself
    const maySet = context === "user" || (context === "superuser" && json.superuser === "on");
    if (maySet || isAssigned(name)) values.set(name, value);
    else if (!isDefault) nonTransferable.set(name, value);
    if (context !== "user") privileged.push(name);
  }
  for (const [name, value] of Object.entries(json.own)) {
    if (value !== null && (value !== "" || isChosen(name, value))) values.set(name, value);
  }
  for (const [name, value] of Object.entries(json.suspected ?? {})) values.set(name, value);
  if (timeout !== undefined) values.set("statement_timeout", timeout);
  if (json.user !== user) values.set(AUTHORIZATION, json.user);
  // Changing the session user clears the default role.
  const defaultRole = json.user === user ? json.firstRole : "none";
  if (json.role !== defaultRole || isChosen(ROLE, json.role)) values.set(ROLE, json.role);
  const { statements, bySql } = json;
  return {
    settings: settingsOf(values),
    privileged,
    nonTransferable,
    pinReason: nonTransferable.size > 0 ? "privileged_setting" : pinReasonOf(json),
    hasTemporarySchema: json.temporarySchema,
    hasDefaultRole: json.firstRole !== "none",
    statements,
    bySql,
  };
}
