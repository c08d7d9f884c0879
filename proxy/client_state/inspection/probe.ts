/**
 * Verifies that a connection still has the settings that pgpool knows, and finds objects that pin
 * it. This is for code that could change session state but rarely does. It costs a tenth of a full
 * inspection, because it is prepared and reads the settings by name instead of from pg_settings.
 */
import { isTransactionMode, settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import type { Backend } from "../../backend/backend.ts";
import { queryPrepared, queryRows } from "../../backend/backend_query.ts";
import { EQUALS } from "../../cache/catalog_names.ts";
import { QUERY_TIMEOUT_MS, rowUnlessRefused } from "../internal_query.ts";
import {
  AUTHORIZATION,
  literal,
  ROLE,
  SET_READ_COMMITTED,
  type SessionSettings,
} from "../settings/session_settings.ts";
import { type SessionObjects, sessionObjectFields } from "./session_objects.ts";
import { fromHex } from "./session_state.ts";

const PROBE_STATEMENT = "pgpool_probe";
const DEFERRABLE = "default_transaction_deferrable";

/** Settings of libraries are read like custom ones, since only some connections have loaded them. */
const settableNamesSql = `${SET_READ_COMMITTED}; SELECT pg_catalog.string_agg(name, ','),
  pg_catalog.bool_or(name ${EQUALS} '${DEFERRABLE}' AND reset_val ${EQUALS} 'on') FROM pg_catalog.pg_settings
  WHERE context ${EQUALS} ANY ('{user,superuser}') AND name OPERATOR(pg_catalog.!~) '[.]'`;

const valuesOf = (names: string): string =>
  `ARRAY(SELECT pg_catalog.current_setting(pg_catalog.unnest(${names}), true))`;

const probeSql = (builtinNames: readonly string[]): string =>
  `SELECT ${inHex(`pg_catalog.json_build_object(${sessionObjectFields},
    'builtin', ${valuesOf(`${literal(`{${builtinNames.join()}}`)}::pg_catalog.text[]`)},
    'custom', ${valuesOf("pg_catalog.string_to_array($1, ',')")})::pg_catalog.text`)}`;

type Values = readonly (string | null)[];

export type ProbeResult = SessionObjects & {
  readonly builtinNames: readonly string[];
  readonly builtin: Values;
  readonly customNames: readonly string[];
  readonly custom: Values;
};

type ProbedConnection = {
  readonly backend: Backend;
  readonly settings: SessionSettings;
  /** The SQL of its `PROBE_STATEMENT`, if it has one. */
  preparedProbe: string | undefined;
};

/** Shared by the connections of one pool and server. */
export class Probe {
  #query:
    | {
        readonly builtinNames: readonly string[];
        readonly sql: string;
        readonly isDeferrable: boolean;
      }
    | undefined;
  /** The values of settings that no client has changed, unless they are empty. */
  readonly #defaults = new Map<string, string>();

  /** Undefined if a full inspection is needed, as after an error. */
  async run(
    connection: ProbedConnection,
    customNames: readonly string[],
  ): Promise<ProbeResult | undefined> {
    const { backend } = connection;
    const query = this.#query ?? (await this.#buildQuery(backend));
    // A prepared statement cannot choose its isolation level, so it could wait for a safe snapshot.
    if (query === undefined || query.isDeferrable || connection.settings.values.has(DEFERRABLE))
      return undefined;
    const sql = connection.preparedProbe === query.sql ? undefined : query.sql;
    const statement = { name: PROBE_STATEMENT, sql };
    const row = await rowUnlessRefused(
      queryPrepared(backend, statement, [customNames.join()], QUERY_TIMEOUT_MS),
    );
    connection.preparedProbe = row && query.sql;
    if (row?.[0] === undefined) {
      this.#query = undefined; // the role may not read all of these settings
      return undefined;
    }
    return Object.assign(JSON.parse(fromHex(row[0])), {
      builtinNames: query.builtinNames,
      customNames,
    });
  }

  async #buildQuery(backend: Backend) {
    const row = await rowUnlessRefused(queryRows(backend, settableNamesSql, QUERY_TIMEOUT_MS));
    if (row?.[0] === undefined) return undefined;
    const listed = row[0].split(",").map(settingName);
    const builtinNames = [
      ROLE,
      AUTHORIZATION,
      ...listed.filter((name) => !isTransactionMode(name)),
    ];
    this.#query = { builtinNames, sql: probeSql(builtinNames), isDeferrable: row[1] === "t" };
    return this.#query;
  }

  /** Whether each value is that of `settings`, or else the default. */
  confirms(result: ProbeResult, settings: SessionSettings): boolean {
    const isExpected = (name: string, value: string | null = null) => {
      const assigned = settings.values.get(name);
      if (assigned === undefined)
        return value === null || value === (this.#defaults.get(name) ?? "");
      return value === assigned || (value !== null && isSameDuration(name, value, assigned));
    };
    const { builtinNames, builtin, customNames, custom } = result;
    return (
      builtinNames.every((name, at) => isExpected(name, builtin[at])) &&
      customNames.every((name, at) => isExpected(name, custom[at]))
    );
  }

  /** Records the defaults, given the `settings` that a full inspection found right after the probe. */
  learn(
    { builtinNames, builtin, customNames, custom }: ProbeResult,
    { values }: SessionSettings,
  ): void {
    const names = [...builtinNames, ...customNames];
    for (const [at, value] of [...builtin, ...custom].entries()) {
      const name = names[at] as string;
      if (value === null || values.has(name)) continue;
      if (value === "") this.#defaults.delete(name);
      else this.#defaults.set(name, value);
    }
  }
}

const unitsMs: Record<string, number> = {
  "": 1,
  ms: 1,
  s: 1000,
  min: 60_000,
  h: 3_600_000,
  d: 86_400_000,
};

function millisecondsOf(value: string): number {
  const [, count, unit = ""] = /^(0|[1-9]\d*) *(\w*)$/.exec(value) ?? [];
  return Number(count) * (unitsMs[unit] ?? Number.NaN);
}

/** Timeouts are recorded as the client spelled them, but shown in the largest unit. */
const isSameDuration = (name: string, a: string, b: string): boolean =>
  name.endsWith("_timeout") && !name.includes(".") && millisecondsOf(a) === millisecondsOf(b);
