/** With synchronous_mode, a commit whose wait was canceled is never acknowledged. */
import { expect } from "bun:test";
import { withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const deadlineMs = 40_000;
const config = {
  failover_method: "promote",
  recovery_user: superuser,
  synchronous_mode: "strict",
  user_pool_mode_list: "pooled:transaction,pooled_quiet:transaction",
};
const SET = "SET client_min_messages = error";
const CANCEL = `SELECT pg_cancel_backend(pid) FROM pg_stat_activity
  WHERE wait_event = 'SyncRep' AND query LIKE '%INSERT%'`;
const BODY = "$$BEGIN INSERT INTO t VALUES (1); COMMIT; END$$";
const timeout = { statement_timeout: "500ms", client_min_messages: "error" };

type Case = {
  suffix?: string;
  parameters?: Record<string, string>;
  setUp?: (client: RawClient) => Promise<unknown>;
  commit?: string;
  /** The statement ends its own wait. */
  timesOut?: boolean;
};

const cases: Record<string, Case> = {
  "startup parameter": { parameters: { client_min_messages: "ERROR" } },
  "startup options": { parameters: { options: "-c client_min_messages=error" } },
  "ALTER ROLE": { suffix: "_quiet" },
  "ALTER ROLE and DISCARD ALL": { suffix: "_quiet", setUp: (client) => client.rows("DISCARD ALL") },
  SET: { setUp: (client) => client.rows(SET) },
  "extended SET": { setUp: (client) => client.extended(SET) },
  set_config: {
    setUp: (client) => client.rows("SELECT set_config('client_min_messages', 'error', false)"),
  },
  "set_config with a bound name and value": {
    setUp: (client) =>
      client.extended("SELECT set_config($1, $2, false)", ["client_min_messages", "error"]),
  },
  "repeated local set_config with a bound value": {
    async setUp(client) {
      await client.rows("BEGIN");
      for (const level of [...Array(20).fill("notice"), "ERROR"])
        await client.extended("SELECT set_config('client_min_messages', $1, true)", [level]);
    },
    commit: "INSERT INTO t VALUES (1); COMMIT",
  },
  "UPDATE pg_settings": {
    setUp: (client) =>
      client.rows("UPDATE pg_settings SET setting = 'error' WHERE name = 'client_min_messages'"),
  },
  "SET in a DO": {
    parameters: { statement_timeout: "500ms" },
    commit: `DO $$BEGIN ${SET}; INSERT INTO t VALUES (1); COMMIT; END$$`,
    timesOut: true,
  },
  "repeated SET LOCAL": {
    async setUp(client) {
      for (let i = 0; i < 6; i++) {
        await client.rows(i === 0 ? "BEGIN" : "ROLLBACK AND CHAIN");
        await client.rows("SET LOCAL client_min_messages = 'error'");
      }
    },
    commit: "INSERT INTO t VALUES (1); COMMIT",
  },
  "SET in the same query": { commit: `${SET}; INSERT INTO t VALUES (1)` },
  "statement_timeout in CALL": { parameters: timeout, commit: "CALL p()", timesOut: true },
  "statement_timeout in DO": { parameters: timeout, commit: `DO ${BODY}`, timesOut: true },
};

test(
  "a canceled commit is not acknowledged with client_min_messages = error",
  () =>
    withTestCluster(1, config, async ({ nodes, pgpool, scope }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await primary.sql("CREATE TABLE t (a int); GRANT ALL ON t TO PUBLIC");
      await primary.sql(`CREATE PROCEDURE p() LANGUAGE plpgsql AS ${BODY}`);
      for (const user of ["direct", "pooled"]) {
        await primary.sql(`CREATE USER ${user}; CREATE USER ${user}_quiet`);
        await primary.sql(`ALTER ROLE ${user}_quiet ${SET}`);
      }
      await pgpool.logged(/synchronous standbys of .*: server1/, deadlineMs);
      await standby.kill();
      await pgpool.logged(/failover done/i, deadlineMs);

      const outcomes: Record<string, string> = {};
      for (const user of ["direct", "pooled"]) {
        for (const [name, each] of Object.entries(cases)) {
          const { suffix = "", parameters = {}, commit = "INSERT INTO t VALUES (1)" } = each;
          const login = { user: user + suffix, database: "test", parameters };
          const client = await RawClient.login(pgpool.tcp, login, deadlineMs);
          scope.defer(() => client.destroy());
          await each.setUp?.(client);
          const outcome = client.rows(commit).then(() => "acknowledged", String);
          if (!each.timesOut)
            await eventually(
              () => primary.sql(CANCEL),
              (rows) => rows.length === 1,
              { deadlineMs },
            );
          outcomes[`${user}, ${name}`] = await outcome;
        }
      }
      const refusal = "the wait for synchronous replication was canceled";
      expect(Object.entries(outcomes).filter(([, text]) => !text.includes(refusal))).toEqual([]);

      // pgpool withholds the signal if the call names one of its clients.
      const pooled = { user: "pooled", database: "test" };
      const committed = await primary.value("SELECT count(*) FROM t");
      for (const [at, [call, code]] of [
        ["pg_cancel_backend", "08007"],
        ["pg_terminate_backend", "57P01"],
      ].entries()) {
        const client = await RawClient.connect(pgpool.tcp, deadlineMs);
        scope.defer(() => client.destroy());
        const { key } = await client.login(pooled);
        const response = client.query("INSERT INTO t VALUES (2)");
        await eventually(
          () =>
            primary.value(
              "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%(2)'",
            ),
          (count) => Number(count) === at + 1,
        );
        await RawClient.session(pgpool.tcp, pooled, (caller) =>
          caller.rows(`SELECT ${call}(${key?.pid})`),
        );
        expect(await response).toMatchObject({ tags: [], errors: [{ C: code }] });
        expect(await primary.value("SELECT count(*) FROM t")).toBe(committed);
      }

      const showLevel = (user: string) =>
        RawClient.session(pgpool.tcp, { user, database: "test" }, (client) =>
          client.rows("SHOW client_min_messages"),
        );
      expect(await showLevel("direct")).toEqual([{ client_min_messages: "notice" }]);
      pgpool.reload({ synchronous_mode: "off" });
      await eventually(
        () => showLevel("direct_quiet"),
        ([row]) => row?.["client_min_messages"] === "error",
      );
    }),
  120_000,
);
