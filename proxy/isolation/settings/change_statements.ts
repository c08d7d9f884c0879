/** The SQL that changes a connection's settings. It sends only the differences. */
import { identifierList } from "../../../core/sql/analysis/set_values.ts";
import { literal, SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import {
  AUTHORIZATION,
  hasRole,
  ISOLATION,
  isRoleSetting,
  noSettings,
  ROLE,
  type SessionSettings,
} from "../../server/session_settings.ts";

/**
 * The statements that change a connection's settings, which must run in one transaction. If
 * `resetsAll`, they also remove settings and a role that `from` does not list.
 */
export function changeStatements(
  from: SessionSettings,
  to: SessionSettings,
  resetsAll = false,
): readonly string[] {
  if (from.key === to.key && !resetsAll) return [];
  const values = resetsAll
    ? [...(hasRole(from) ? [] : ["RESET ROLE"]), "RESET ALL", ...changeValues(noSettings, to)]
    : changeValues(from, to);
  return [...resetRole(from), ...values, ...setRole(to)];
}

/** Like `changeStatements`, with the new role's privileges. RESET ALL needs none. */
export const changeAsRoleSql = (from: SessionSettings, to: SessionSettings): string =>
  [...resetRole(from), "RESET ALL", ...setRole(to), ...changeValues(noSettings, to)].join("; ");

const userResets = ["RESET SESSION AUTHORIZATION", "RESET ROLE"];
export const RESET_USER = userResets.join("; ");

const resetRole = (from: SessionSettings): readonly string[] => [
  ...(from.values.has(ISOLATION) ? [SET_READ_COMMITTED] : []),
  ...(hasRole(from) ? userResets : []),
];

/** A SET statement or a set_config() call. */
type Setter = Readonly<{ name: string; value: string; sql: string; isCall: boolean }>;

const setterCache = new WeakMap<SessionSettings, readonly Setter[]>();

function settersOf(settings: SessionSettings): readonly Setter[] {
  let setters = setterCache.get(settings);
  if (setters === undefined) {
    setters = [...settings.values].filter(([name]) => !isRoleSetting(name)).map(setterOf);
    setterCache.set(settings, setters);
  }
  return setters;
}

function setterOf([name, value]: readonly [string, string]): Setter {
  const list = commonSettings.has(name) ? argumentsOfSet(name, value) : undefined;
  const isCall = list === undefined;
  const sql = isCall ? setConfigSql(name, valueSql(name, value)) : `SET ${name} TO ${list}`;
  return { name, value, sql, isCall };
}

function changeValues(from: SessionSettings, to: SessionSettings): readonly string[] {
  const statements: string[] = [];
  const calls: string[] = [];
  for (const name of from.values.keys()) {
    if (to.values.has(name) || isRoleSetting(name)) continue;
    if (commonSettings.has(name)) statements.push(`RESET ${name}`);
    else calls.push(setConfigSql(name, "NULL"));
  }
  for (const { name, value, sql, isCall } of settersOf(to))
    if (from.values.get(name) !== value) (isCall ? calls : statements).push(sql);
  if (calls.length > 0) statements.push(`SELECT ${calls.join(", ")}`);
  return statements;
}

/**
 * Clients mostly differ in these settings. They are changed by SET, which the server does not plan. Others may have so
 * many values that each SET would push an entry out of pg_stat_statements.
 */
const commonSettings: ReadonlySet<string> = new Set([
  "application_name",
  "client_encoding",
  "client_min_messages",
  "datestyle",
  "extra_float_digits",
  "intervalstyle",
  "search_path",
  "timezone",
]);

/** Undefined if SET would format the value differently. */
function argumentsOfSet(name: string, value: string): string | undefined {
  if (name !== "search_path") return literal(value);
  const names = value.split(", ");
  return identifierList(names) === value ? names.map(literal).join(", ") : undefined;
}

const setRole = ({ values }: SessionSettings): readonly string[] =>
  [AUTHORIZATION, ROLE].flatMap((name) => {
    const value = values.get(name);
    return value === undefined ? [] : [`SELECT ${setConfigSql(name, literal(value))}`];
  });

/** A standby keeps its own value, since it runs no statement while `serializable` is the default. */
const valueSql = (name: string, value: string): string =>
  name === ISOLATION && value === "serializable"
    ? `CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL ELSE ${literal(value)} END`
    : literal(value);

const setConfigSql = (name: string, value: string): string =>
  `pg_catalog.set_config(${literal(name)}, ${value}, false)`;
