/** Graceful detach under load: running work completes and other clients are unaffected. */

import { describe, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { rotatedRows } from "../../runs.ts";
import {
  pcp,
  script,
  statuses,
  type TestCluster,
  withPgpool,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  bind,
  eventually,
  execute,
  frame,
  gatherResult,
  type Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { WriteLoad } from "../harness/write_load.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const login = { user: superuser, database: "test" };

/** Clients that read, each in a session of its own; resolves to how many answers they had. */
function readWhile(pgpool: Pgpool, isWanted: () => boolean): Promise<number>[] {
  return Array.from({ length: 4 }, async () => {
    const client = await RawClient.login(pgpool.tcp, login);
    let responses = 0;
    for (; isWanted(); responses++) {
      if (responses % 2 === 0) await client.rows("SELECT count(*) FROM acked");
      else for (const sql of ["BEGIN", "SELECT 1 FROM acked", "COMMIT"]) await client.rows(sql);
    }
    await client.terminate();
    return responses;
  });
}

const portOf = async (client: RawClient) =>
  Number(Object.values((await client.rows("SELECT inet_server_port()"))[0] ?? {})[0]);

describe.each(rotatedRows(["session", "transaction"]))(
  "pcp_detach_node -g with pool_mode = %s",
  (pool_mode) => {
    pgTest(
      "lets standby transactions finish without blocking clients",
      () =>
        withTestCluster(
          1,
          { pool_mode, backend_weight0: 0 },
          async ({ nodes, pgpool }: TestCluster) => {
            const [primary, standby] = nodes;
            await pgpool.sql("CREATE TABLE acked (id int)");
            const settled = await pgpool.loginAllNodes(login);
            await eventually(
              () => settled.rows("SELECT FROM acked").catch(() => undefined),
              Boolean,
            );
            await settled.rows("BEGIN READ ONLY");
            expect(await portOf(settled)).toBe(standby?.port ?? 0);

            const writers = new WriteLoad(pgpool, 3);
            let isRead = true;
            const readers = readWhile(pgpool, () => isRead);
            await writers.untilAcked(100);
            const order = pcp(pgpool, "detach_node", "1", "-g");
            await eventually(
              () => statuses(pgpool),
              (seen) => seen === "up down",
            );
            const newcomer = await RawClient.login(pgpool.tcp, login);
            expect(await portOf(newcomer)).toBe(primary?.port ?? 0);
            await newcomer.terminate();
            await writers.untilAcked(writers.acked.length + 100);
            const { stdout } = await pgpool.pcp(["node_info", "-n", "1"]);
            expect(stdout).toContain(" up "); // the order is not carried out yet

            // The next read moves the block, which ends the drain.
            expect(await portOf(settled)).toBe(primary?.port ?? 0);
            expect(await order).toMatchObject({ code: 0, stderr: "" });
            await standby?.stop();
            expect((await settled.query("COMMIT")).tags).toEqual(["COMMIT"]);
            expect(await portOf(settled)).toBe(primary?.port ?? 0);
            await writers.untilAcked(writers.acked.length + 50);
            isRead = false;
            for (const responses of await Promise.all(readers))
              expect(responses).toBeGreaterThan(0);
            await writers.stop();
            expect([writers.failures, writers.sessionsLost]).toEqual([[], 0]);
            await settled.terminate();
          },
        ),
      120_000,
    );

    pgTest("repairs and ends a failed transaction on that standby too", () =>
      withTestCluster(
        1,
        { pool_mode, backend_weight0: 0 },
        async ({ nodes, pgpool, scope }: TestCluster) => {
          const begin = async () => {
            const client = await pgpool.loginAllNodes(login);
            scope.defer(() => client.destroy());
            await client.rows("BEGIN");
            expect(await portOf(client)).toBe(nodes[1]?.port ?? 0);
            return client;
          };
          const [simple, extended, chained] = [await begin(), await begin(), await begin()];
          const order = pcp(pgpool, "detach_node", "1", "-g");
          await eventually(
            () => statuses(pgpool),
            (seen) => seen === "up down",
          );

          for (const sql of ["SAVEPOINT a", "SELECT 1 / 0", "ROLLBACK TO a"]) {
            await simple.query(sql);
            await extended.extended(sql);
          }
          await chained.query("SELECT 1 / 0");
          const run = (sql: string) => [parse("", sql), bind(""), execute()];
          chained.send(...run("ROLLBACK"), ...run("BEGIN"), sync);
          expect(gatherResult(await chained.until("Z")).errors).toEqual([]);
          const tags = [];
          for (const client of [simple, extended, chained])
            tags.push(...(await client.query("COMMIT")).tags);
          expect(tags).toEqual(["COMMIT", "COMMIT", "COMMIT"]);
          expect(await order).toMatchObject({ code: 0 });
        },
      ),
    );

    pgTest(
      "lets transactions on the primary finish, and writes continue on the new one",
      () =>
        withTestCluster(1, { pool_mode }, async ({ nodes, pgpool, scope }: TestCluster) => {
          const [primary, standby] = nodes;
          const go = join(scope.dir, "go");
          const failover = script(scope, "failover", `while [ ! -e '${go}' ]; do sleep 0.05; done`);
          pgpool.reload({ failover_command: failover.path });
          await pgpool.sql("CREATE TABLE acked (id int)");
          const settled = await RawClient.login(pgpool.tcp, login);
          for (const sql of ["BEGIN", "INSERT INTO acked VALUES (0)"]) await settled.rows(sql);
          const writers = new WriteLoad(pgpool, 4);
          await writers.untilAcked(100);

          const order = pcp(pgpool, "detach_node", "0", "-g");
          await pgpool.logged(/DB node id: 0 is not used by this session any more/);
          await settled.rows("INSERT INTO acked VALUES (0)");
          expect(failover.calls()).toBe("");
          await settled.rows("COMMIT");
          await eventually(failover.calls, Boolean, { what: "failover_command" });
          await primary?.stop(); // it sends the standby all it has
          await standby?.promote();
          writeFileSync(go, "");
          expect(await order).toMatchObject({ code: 0, stderr: "" });
          const before = writers.acked.length;
          await writers.untilAcked(before + 100);
          await writers.stop();
          expect([writers.failures, writers.sessionsLost]).toEqual([[], 0]);
          const count = Number(await standby?.value("SELECT count(*) FROM acked"));
          expect(count).toBe(writers.acked.length + 2);
          await settled.terminate();
        }),
      120_000,
    );

    pgTest("lets the statements before a Sync end on the primary", async () => {
      await using scope = new Scope();
      const server = await Postgres.create(scope);
      // The second node is the same server, so it can take the writes at once.
      const config = { pool_mode, backend_flag0: "ALWAYS_PRIMARY", backend_weight1: 0 };
      await withPgpool(scope, [server, server], config, async ({ pgpool }) => {
        const client = await RawClient.login(pgpool.tcp, login);
        const idle = await RawClient.login(pgpool.tcp, login);
        for (const each of [client, idle]) scope.defer(() => each.destroy());
        const run = async (sql: string) => {
          client.send(parse("", sql), bind(""), execute(), frame("H"));
          await client.until("C");
        };
        await run("CREATE TABLE a ()");
        const order = pcp(pgpool, "detach_node", "0", "-g");
        await pgpool.logged(/DB node id: 0 is not used by this session any more/);
        await run("CREATE TABLE b ()");
        client.send(sync);
        expect(gatherResult(await client.until("Z")).errors).toEqual([]);
        expect(await order).toMatchObject({ code: 0, stderr: "" });
      });
    });
  },
);
