/** A node fails during a drain: sessions see an ordinary node failure. */

import { describe, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import {
  pcp,
  type TestCluster,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import { eventually, RawClient, superuser, testNeeding } from "../harness/harness.ts";
import { untilWorkersLeft } from "../harness/worker_processes.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const login = { user: superuser, database: "test" };

/** Only the test ends the drain, and a detached primary gets no successor. */
const patient = { recovery_timeout: 100, search_primary_node_timeout: 1 };

const variants: Record<string, (testCluster: TestCluster) => Promise<unknown>> = {
  "others promote the standby": async ({ nodes, pgpool }) => {
    await nodes[1]?.promote();
    await pgpool.logged(/set new primary node: 1/);
  },
  "its health check fails": async ({ pgpool }) => {
    writeFileSync(join(pgpool.dir, "backend_down_request"), "0\tdown\n");
    await pgpool.logged(/=== Failover done/);
  },
  "an operator detaches it": ({ pgpool }) => pcp(pgpool, "detach_node", "0"),
};

describe.each(
  rotatedRows([
    { pool_mode: "session" },
    { pool_mode: "transaction" },
    { pool_mode: "transaction", workers: 2 },
  ]),
)("a drain with %j", (config) => {
  for (const [variant, overtake] of Object.entries(variants)) {
    pgTest(`commits nothing on the primary after ${variant}`, () =>
      withTestCluster(
        1,
        { ...patient, ...config, health_check_test: true },
        async (testCluster) => {
          const { nodes, pgpool } = testCluster;
          await pgpool.sql("CREATE TABLE acked (id int)");
          const writer = await RawClient.login(pgpool.tcp, login);
          for (const sql of ["BEGIN", "INSERT INTO acked VALUES (0)"]) await writer.rows(sql);
          const order = pcp(pgpool, "pcp_promote_node", "1", "-g");
          // A new client would wait for the next primary.
          await eventually(
            () => writer.rows("SHOW pool_nodes"),
            ([{ status } = {}]) => status === "down",
          );
          await overtake(testCluster);
          if ("workers" in config) await untilWorkersLeft(nodes[0]);
          expect((await writer.query("COMMIT")).errors).toMatchObject([{ C: "57P01" }]);
          expect(await nodes[0]?.value("SELECT count(*) FROM acked")).toBe("0");
          await order;
          writer.destroy();
        },
      ),
    );
  }

  pgTest("keeps a transaction on a detached standby only for its running statement", () =>
    withTestCluster(1, { ...patient, ...config, backend_weight0: 0 }, async ({ nodes, pgpool }) => {
      const [primary, standby] = nodes;
      if (primary === undefined || standby === undefined) throw new Error("a server is missing");
      await primary.sql("CREATE TABLE acked AS SELECT 1 AS id");
      // The standby replays the lock, for which a read waits there.
      const holder = await RawClient.login({ host: primary.host, port: primary.port }, login);
      await holder.rows("BEGIN; LOCK acked; SELECT pg_switch_wal()");
      const untilLock = (condition: string) =>
        eventually(
          () => standby.sql(`SELECT FROM pg_locks WHERE ${condition}`),
          (locks) => locks.length > 0,
        );
      await untilLock("mode = 'AccessExclusiveLock'");
      const reader = await pgpool.loginAllNodes(login);
      await reader.rows("BEGIN READ ONLY");
      const read = reader.rows("SELECT id FROM acked");
      await untilLock("NOT granted");
      const order = pcp(pgpool, "detach_node", "1", "-g");
      await untilStatuses(pgpool, "up down");
      expect(await pcp(pgpool, "detach_node", "1")).toMatchObject({ code: 0, stderr: "" });
      await holder.rows("COMMIT");
      await holder.terminate();
      expect(await read).toHaveLength(1);
      expect(await reader.query("SELECT inet_server_port()")).toMatchObject({
        rows: [[`${primary.port}`]],
        status: "T",
      });
      await order;
      reader.destroy();
    }),
  );
});

for (const [variant, overtake] of Object.entries(variants))
  pgTest(`a switchover that drains the primary is rejected after ${variant}`, () =>
    withTestCluster(
      1,
      { ...patient, health_check_test: true, failover_command: "true" },
      async (testCluster) => {
        const writer = await RawClient.login(testCluster.pgpool.tcp, login);
        await writer.rows("BEGIN; SELECT 1");
        const order = pcp(testCluster.pgpool, "pcp_promote_node", "1", "-g", "-s");
        await eventually(
          () => writer.rows("SHOW pool_nodes"),
          ([{ status } = {}]) => status === "down",
        );
        await overtake(testCluster);
        expect((await order).stderr).toContain("the primary has changed while it was drained");
        await untilStatuses(testCluster.pgpool, "down up");
        writer.destroy();
      },
    ),
  );

pgTest("a standby that is promoted while it is drained takes the writes, and stays", () =>
  withTestCluster(1, { ...patient, backend_weight0: 0 }, async ({ nodes, pgpool }) => {
    const reader = await pgpool.loginAllNodes(login);
    for (const sql of ["BEGIN READ ONLY", "SELECT 1"]) await reader.rows(sql);
    const order = pcp(pgpool, "detach_node", "1", "-g");
    await untilStatuses(pgpool, "up down");
    await nodes[1]?.promote();
    await untilStatuses(pgpool, "down up");
    expect((await order).stderr).toContain("the primary has changed while the standby was drained");
    await pgpool.sql("CREATE TABLE acked ()");
    reader.destroy();
  }),
);
