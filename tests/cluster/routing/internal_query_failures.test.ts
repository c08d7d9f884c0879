/** A failed internal query fails neither a client's statement nor a role check. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  bind,
  eventually,
  execute,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  superuser,
  sync,
} from "../harness/harness.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;

/** By database. In `locked`, catalog queries run into the role's statement_timeout. */
const restrictions = {
  no_wal:
    "REVOKE ALL ON FUNCTION pg_current_wal_lsn, pg_current_wal_insert_lsn, pg_last_wal_replay_lsn FROM PUBLIC; REVOKE ALL ON pg_stat_replication FROM PUBLIC",
  no_replay: "REVOKE ALL ON FUNCTION pg_last_wal_replay_lsn, pg_client_encoding FROM PUBLIC",
  locked: "ALTER ROLE app IN DATABASE locked SET statement_timeout = 400",
};

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql("CREATE ROLE app LOGIN");
  for (const [database, sql] of Object.entries(restrictions)) {
    await primary.sql(`CREATE DATABASE ${database}`);
    await primary.sql(`CREATE TABLE t AS SELECT 1; GRANT ALL ON t TO app; ${sql}`, database);
  }
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

const read = "SELECT current_setting('port'), current_setting('work_mem') FROM t";
const warning = /internal query failed|could not query the WAL position/;
const set = "SET LOCAL work_mem = '7MB'";

/** Strings are simple queries, and arrays are pipelines with one Sync. */
const scripts: readonly (readonly (string | readonly string[])[])[] = [
  [read],
  [[read]],
  ["BEGIN", set, read, "COMMIT"],
  [["BEGIN", set, read], "COMMIT"],
];

async function rowsOf(client: RawClient, request: string | readonly string[]) {
  if (typeof request !== "string")
    client.send(...request.flatMap((sql) => [parse("", sql), bind(""), execute("")]), sync);
  const { rows, errors } =
    typeof request === "string"
      ? await client.query(request)
      : gatherResult(await client.until("Z"));
  expect(errors).toEqual([]);
  return rows;
}

describe.each([
  { pool_mode: "session", read_consistency: "global", memory_cache_enabled: true },
  { pool_mode: "transaction", read_consistency: "strict" },
])("%j", (config) => {
  test.each(Object.keys(restrictions))(
    "%s: reads use the primary, with one warning",
    async (database) => {
      await using own = new Scope();
      const pgpool = await Pgpool.create(own, {
        backends: [standby, primary],
        config: {
          ...config,
          backend_weight1: 0,
          sr_check_user: "app",
          sr_check_database: database,
        },
      });
      await pgpool.untilServing();
      await pgpool.logged(/primary node is 1/);
      await RawClient.session(
        { path: primary.socketPath },
        { user: superuser, database },
        async (locker) => {
          if (database === "locked") await locker.rows("BEGIN; LOCK pg_inherits");
          // A read can also use the primary without an internal query, so one round may log nothing.
          const readAll = async () => {
            for (const script of scripts) {
              await pgpool.sessionAllNodes({ user: "app", database }, async (client) => {
                const rows = [];
                for (const request of script) rows.push(...(await rowsOf(client, request)));
                expect(rows).toEqual([[String(primary.port), script.length > 1 ? "7MB" : "4MB"]]);
              });
            }
            return pgpool.log();
          };
          const outcome = await eventually(
            () => readAll().catch((error: Error) => error),
            (log) => log instanceof Error || warning.test(log),
            { what: "a warning" },
          );
          if (outcome instanceof Error) throw outcome;
        },
      );
      const warnings = pgpool.log().match(/internal query failed on node \d/g) ?? [];
      expect(warnings).toHaveLength(new Set(warnings).size);
    },
  );
});
