/**
 * Verifies that a connection still has the settings that pgpool knows, and finds objects that pin
 * it. This is for code that could change session state but rarely does. It costs a fraction of a
 * full inspection, because it is prepared and reads settings by name instead of from pg_settings.
 */
import { isTransactionMode, settingName } from "../../../core/sql/analysis/tree_scan.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";
import type { Backend } from "../../server/backend.ts";
import { queryPrepared, queryRows } from "../../server/backend_query.ts";
import { QUERY_TIMEOUT_MS, rowUnlessRefused } from "../../server/internal_query.ts";
import { fromHex, SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import { AUTHORIZATION, ROLE, type SessionSettings } from "../../server/session_settings.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import { type SessionObjects, sessionObjectFields } from "./session_objects.ts";

const PROBE_STATEMENT = "pgpool_probe";
/** Clients can use any number of custom settings. */
const DEFAULTS_MAX = 10_000;
const DEFERRABLE = "default_transaction_deferrable";

/** Settings of libraries are read like custom ones, since only some connections have loaded them. */
const settableNamesSql = `${SET_READ_COMMITTED}; SELECT pg_catalog.string_agg(name, ','),
  pg_catalog.bool_or(name ${EQUALS} '${DEFERRABLE}' AND reset_val ${EQUALS} 'on') FROM pg_catalog.pg_settings
  WHERE context ${EQUALS} ANY ('{user,superuser}') AND name OPERATOR(pg_catalog.!~) '[.]'`;

/** These decide what a client may access, so each probe reads them. */
const accessSettings = [ROLE, AUTHORIZATION, "search_path"];

const valuesSql =
  "ARRAY(SELECT pg_catalog.current_setting(pg_catalog.unnest(pg_catalog.string_to_array($1, ',')), true))";
/** The subquery prevents constant folding, after which the server would plan each execution. */
const objectFields = sessionObjectFields("(SELECT $2::pg_catalog.bool)");
const probeSql = `SELECT ${inHex(`pg_catalog.json_build_object(${objectFields}, 'values', ${valuesSql})::pg_catalog.text`)}`;

export type ProbeResult = SessionObjects & {
  readonly names: readonly string[];
  readonly values: readonly (string | null)[];
};

export type ProbedSettings = {
  readonly custom: Iterable<string>;
  /** Whether to read all built-in settings, which takes longer than the rest of the probe. */
  readonly allBuiltin: boolean;
  /** Only pg_locks shows a session's advisory locks, and it copies the locks of all sessions. */
  readonly readsLocks: boolean;
};

type ProbedConnection = {
  readonly backend: Backend;
  readonly settings: SessionSettings;
  hasProbeStatement: boolean;
};

/** Shared by the connections of one pool and server. */
export class Probe {
  #settable: { readonly names: readonly string[]; readonly isDeferrable: boolean } | undefined;
  /** The values of settings that no client has changed. */
  readonly #defaults = new GenerationalCache<string>({ countMax: DEFAULTS_MAX });

  /** Undefined if a full inspection is needed, as after an error. */
  async run(
    connection: ProbedConnection,
    { custom, allBuiltin, readsLocks }: ProbedSettings,
  ): Promise<ProbeResult | undefined> {
    const { backend, settings, hasProbeStatement } = connection;
    const settable = this.#settable ?? (await this.#readSettable(backend));
    // A prepared statement cannot choose its isolation level, so it could wait for a safe snapshot.
    if (settable === undefined || settable.isDeferrable || settings.values.has(DEFERRABLE))
      return undefined;
    const names = [...accessSettings, ...custom, ...(allBuiltin ? settable.names : [])];
    const statement = { name: PROBE_STATEMENT, sql: hasProbeStatement ? undefined : probeSql };
    const row = await rowUnlessRefused(
      queryPrepared(backend, statement, [names.join(), String(readsLocks)], QUERY_TIMEOUT_MS),
    );
    connection.hasProbeStatement = row !== undefined;
    if (row?.[0] !== undefined) return Object.assign(JSON.parse(fromHex(row[0])), { names });
    this.#settable = undefined; // the role may not read all of these settings
    return undefined;
  }

  async #readSettable(backend: Backend) {
    const row = await rowUnlessRefused(queryRows(backend, settableNamesSql, QUERY_TIMEOUT_MS));
    if (row?.[0] === undefined) return undefined;
    const names = row[0]
      .split(",")
      .map(settingName)
      .filter((name) => !isTransactionMode(name));
    this.#settable = { names, isDeferrable: row[1] === "t" };
    return this.#settable;
  }

  /** Whether each value is that of `settings`, or else the default. */
  confirms({ names, values }: ProbeResult, settings: SessionSettings): boolean {
    return names.every((name, at) => {
      const value = values[at] ?? null;
      const assigned = settings.values.get(name);
      if (assigned === undefined) return value === null || value === this.#defaults.get(name);
      return value === assigned || (value !== null && isSameDuration(name, value, assigned));
    });
  }

  /** Records the defaults, given the `settings` that a full inspection found right after the probe. */
  learn({ names, values }: ProbeResult, settings: SessionSettings): void {
    for (const [at, name] of names.entries()) {
      const value = values[at] ?? null;
      if (value === null || settings.values.has(name)) continue;
      this.#defaults.set(name, value);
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
