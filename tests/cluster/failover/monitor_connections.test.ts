/** The monitors' connections must not get in the way of database commands and cancel requests. */
import { expect } from "bun:test";
import { untilStatuses, withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Postgres,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");
const deadlineMs = 40_000;
const config = { failover_method: "promote", recovery_user: superuser };

const until = (server: Postgres, sql: string, count = 1) =>
  eventually(
    () => server.sql(sql),
    (rows) => rows.length === count,
    { deadlineMs, what: sql },
  );

test(
  "monitors do not block commands on a database",
  () =>
    withTestCluster(0, config, async ({ nodes, pgpool }) => {
      const [primary] = nodes as [Postgres];
      const inTemplate1 = (sql: string) =>
        RawClient.session(pgpool.tcp, { user: superuser, database: "template1" }, (client) =>
          client.rows(sql),
        );
      const kept = `SELECT datname FROM pg_stat_activity WHERE application_name = 'pgpool'
      AND state = 'idle' AND backend_start < now() - interval '1.5 s'`;
      await primary.sql("CREATE DATABASE shop");
      pgpool.reload({ recovery_database: "shop" });
      await pgpool.logged(/reload/i, deadlineMs);
      await until(
        primary,
        `${kept} AND datname = 'postgres' AND backend_start > '${new Date().toISOString()}'`,
      );
      expect(await primary.sql(`${kept} AND datname = 'shop'`)).toEqual([]);
      await primary.sql("CREATE DATABASE copy TEMPLATE shop");
      await inTemplate1("ALTER DATABASE postgres RENAME TO maintenance");
      await inTemplate1("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
      await inTemplate1("SELECT pg_reload_conf()");
      // The monitor works without the maintenance database.
      await pgpool.logged(/synchronous with absent/, deadlineMs);
    }),
  120_000,
);

test("if recovery_user cannot log in, a cancel request is sent unless a standby is missing", () => {
  const settings = { ...config, recovery_user: "monitor", synchronous_mode: "on" };
  return withTestCluster(1, settings, async ({ nodes, pgpool, scope }) => {
    const [primary, standby] = nodes as [Postgres, Postgres];
    await primary.sql("CREATE TABLE t (a int); CREATE USER monitor SUPERUSER");
    await pgpool.logged(/synchronous standbys of .*: server1/, deadlineMs);
    await eventually(
      () => pgpool.show("pool_nodes"),
      (rows) => rows[1]?.["replication_sync_state"] === "sync",
      { deadlineMs },
    );
    const cancel = async (sql: string, waitEvent: string) => {
      const client = await RawClient.connect(pgpool.tcp, deadlineMs);
      scope.defer(() => client.destroy());
      const { key } = await client.login({ user: superuser, database: "test" });
      if (key === undefined) throw new Error("there is no cancel key");
      const outcome = client.rows(sql).then(() => "acknowledged", String);
      await until(primary, `SELECT pid FROM pg_stat_activity WHERE wait_event = '${waitEvent}'`);
      const request = await RawClient.connect(pgpool.tcp, deadlineMs);
      request.send(cancelRequest(key.pid, key.secret));
      await request.closed();
      return await outcome;
    };
    await primary.sql("ALTER USER monitor NOLOGIN");
    await until(primary, "SELECT pid FROM pg_stat_activity WHERE usename = 'monitor'", 0);
    expect(await cancel("INSERT INTO t SELECT 1 FROM pg_sleep(10)", "PgSleep")).toContain(
      "due to user request",
    );

    // As on a full server, the replication check fails too.
    pgpool.reload({ sr_check_user: "monitor" });
    await pgpool.logged(/reload/i, deadlineMs);
    await standby.kill();
    await untilStatuses(pgpool, "up down");
    expect(await cancel("INSERT INTO t VALUES (2)", "SyncRep")).toContain(
      "its commit cannot be canceled",
    );
    expect(await primary.value("SELECT count(*) FROM t")).toBe("0");
  });
}, 120_000);
