/**
 * In transaction pooling, a new setting survives if the client needs another server before pgpool
 * has read it back.
 */
import { expect } from "bun:test";
import { pcp, primaryOf, type TestCluster, withPgpool } from "../harness/failover_fixture.ts";
import { Postgres, RawClient, Scope, superuser, testNeeding } from "../harness/harness.ts";
import { gatherResult } from "../harness/raw_client.ts";
import { cString, frame } from "../harness/raw_peer.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");
const login = { user: superuser, database: "test" };
const send = (client: RawClient, ...texts: readonly string[]) =>
  client.send(...texts.map((sql) => frame("Q", cString(sql))));

async function rowsOfLast(client: RawClient, count: number) {
  for (let i = 1; i < count; i++) await client.until("Z");
  return gatherResult(await client.until("Z")).rows;
}

/** Clients set a role in a transaction, and commit it after `move` has begun. Each must keep that role. */
async function expectRolesKept({ pgpool, scope }: TestCluster, move: () => Promise<unknown>) {
  const cases = [];
  for (const set of ["SET ROLE pg_monitor", "SELECT enters()"]) {
    for (const isPipelined of [false, true]) {
      const client = await RawClient.login(pgpool.tcp, login);
      scope.defer(() => client.destroy());
      for (const sql of ["BEGIN", set]) await client.rows(sql);
      cases.push({ client, set, isPipelined });
    }
  }
  await move();
  const onPrimary = "SELECT current_user, txid_current() > 0";
  const found = await Promise.all(
    cases.map(async ({ client, set, isPipelined }) => {
      if (isPipelined) send(client, "COMMIT", onPrimary);
      else await client.rows("COMMIT").then(() => send(client, onPrimary));
      const first = await rowsOfLast(client, isPipelined ? 2 : 1);
      const later = (await client.query(onPrimary)).rows;
      return { set, isPipelined, roles: [first[0]?.[0], later[0]?.[0]] };
    }),
  );
  expect(found).toEqual(found.map((each) => ({ ...each, roles: ["pg_monitor", "pg_monitor"] })));
}

/** Two nodes stand for one server, so that the second one can take the writes at once. */
async function withTwoAddresses(body: (testCluster: TestCluster) => Promise<void>) {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.sql(`CREATE FUNCTION enters() RETURNS void LANGUAGE plpgsql
    AS 'BEGIN SET ROLE pg_monitor; END'`);
  const config = { pool_mode: "transaction", backend_flag0: "ALWAYS_PRIMARY", backend_weight1: 0 };
  await withPgpool(scope, [server, server], { ...config, recovery_timeout: 30 }, body);
}

/** Resolves when the drain of node 0 has begun. */
async function beginDrain({ pgpool, scope }: TestCluster) {
  // This client leaves the node at once, which the log shows.
  const idle = await RawClient.login(pgpool.tcp, login);
  scope.defer(() => idle.destroy());
  const ended = pcp(pgpool, "detach_node", "0", "-g");
  await pgpool.logged(/DB node id: 0 is not used by this session any more/);
  return { ended };
}

pgTest("a transaction's settings last when its primary is replaced and still runs", () =>
  withTwoAddresses(async (testCluster) => {
    const { pgpool } = testCluster;
    let drain: Promise<unknown> | undefined;
    await expectRolesKept(testCluster, async () => {
      drain = (await beginDrain(testCluster)).ended;
    });
    expect(await drain).toMatchObject({ code: 0, stderr: "" });
    expect(await primaryOf(pgpool)).toBe(1);

    await expectRolesKept(testCluster, () => pcp(pgpool, "attach_node", "0"));
    expect(await primaryOf(pgpool)).toBe(0);
  }),
);

pgTest("a pipeline that has called a function begins no transaction on a drained primary", () =>
  withTwoAddresses(async (testCluster) => {
    const client = await RawClient.login(testCluster.pgpool.tcp, login);
    testCluster.scope.defer(() => client.destroy());
    for (const sql of ["BEGIN", "SELECT enters()"]) await client.rows(sql);
    const { ended } = await beginDrain(testCluster);
    // pgpool answers the SHOW itself, so the rest waits until the COMMIT has been answered.
    send(client, "COMMIT", "SHOW pool_version", "BEGIN", "SELECT current_user, txid_current() > 0");
    expect(await rowsOfLast(client, 4)).toEqual([["pg_monitor", "t"]]);
    expect(await ended).toMatchObject({ stderr: "" });
    expect(await primaryOf(testCluster.pgpool)).toBe(1);
  }),
);
