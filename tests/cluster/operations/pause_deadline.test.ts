/** PAUSE with a deadline, and commands with ON PEERS. The second pgpool has workers. */

import { afterAll, afterEach, beforeAll, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  cString,
  eventually,
  frame,
  freePort,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";
import { workersOf } from "../harness/worker_processes.ts";

const scope = new Scope();
const clients: RawClient[] = [];
let primary: Postgres;
let first: Pgpool;
let second: Pgpool;
let peers: readonly string[];

/** Session pools would rule out workers. */
const poolsOf = (id: number) =>
  [
    "[databases]",
    "test =",
    id === 1 ? "session = dbname=test pool_mode=session" : "",
    "[peers]",
    ...peers,
    "",
  ].join("\n");

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE written (n int)");
  const ports = [await freePort(), await freePort()];
  peers = ports.map((port, at) => `${at + 1} = host=127.0.0.1 port=${port}`);
  const start = async (id: number) => {
    const pgpool = await Pgpool.create(scope, {
      backends: [primary],
      ports: { port: ports[id - 1] ?? 0, pcpPort: await freePort() },
      config: {
        pool_mode: "transaction",
        peer_id: id,
        workers: id,
        pools_file: "pools.ini",
        admin_users: "postgres",
      },
      hba: ["host all all all trust"],
      files: { "pools.ini": poolsOf(id) },
      pcpUsers: [pcpAdmin],
    });
    await pgpool.untilServing();
    return pgpool;
  };
  first = await start(1);
  second = await start(2);
}, 300_000);
afterEach(() => {
  for (const client of clients.splice(0)) client.destroy();
});
afterAll(() => scope.close());

async function connect(pgpool: Pgpool, database = "test") {
  const client = await RawClient.login(pgpool.tcp, { user: "postgres", database });
  clients.push(client);
  return client;
}
const operatorOf = (pgpool: Pgpool) => connect(pgpool, "pgpool");
const isPaused = async (operator: RawClient) =>
  (await operator.rows("SHOW STATE")).some(({ key, value }) => key === "paused" && value === "yes");
const untilPaused = (operator: RawClient, expected = true) =>
  eventually(async () => (await isPaused(operator)) === expected);
const errorOf = async (operator: RawClient, command: string) =>
  (await operator.query(command)).errors[0];
const extendPools = (pgpool: Pgpool, text: string) =>
  writeFileSync(join(pgpool.dir, "pools.ini"), poolsOf(pgpool === first ? 1 : 2) + text);

test("a complete pause ends at its deadline, which RELOAD ON PEERS and RESUME report", async () => {
  const [operator, client] = [await operatorOf(second), await connect(second)];
  await operator.rows("PAUSE FOR 2s");
  await operator.rows("RELOAD");
  expect(await isPaused(operator)).toBe(true);
  await client.rows("SELECT 1");
  await second.logged(/PAUSE of all databases reached its deadline/);
  expect((await errorOf(await operatorOf(first), "RELOAD ON PEERS"))?.D).toContain("expired at");
  expect((await errorOf(operator, "RESUME"))?.M).toContain("the pause of all databases expired");
});

test("a peer that misses the deadline is named with its sessions, and all resume", async () => {
  const [operator, idle, busy] = [
    await operatorOf(first),
    await connect(first),
    await connect(second),
  ];
  await busy.rows("BEGIN; SELECT 1");
  const error = await errorOf(operator, "PAUSE FOR 1s ON PEERS");
  expect(error?.M).toMatch(/^PAUSE failed on peer 2 \(127/);
  expect(error?.D).toMatch(/Waited for client \d+ \(user "postgres".*: idle in transaction/);
  await idle.rows("SELECT 1");
  await busy.rows("COMMIT");
  await busy.rows("SELECT 1");
});

test("a PAUSE ON PEERS ends everywhere when its operator disconnects", async () => {
  const [operator, busy] = [await operatorOf(second), await connect(first)];
  const watchers = [await operatorOf(first), await operatorOf(second)];
  await busy.rows("BEGIN; SELECT 1");
  operator.send(frame("Q", cString("PAUSE ON PEERS")));
  for (const watcher of watchers) await untilPaused(watcher);
  operator.destroy();
  for (const watcher of watchers) await untilPaused(watcher, false);
});

test("no kind of client writes between PAUSE and RESUME on peers, despite a reload", async () => {
  const writers: RawClient[] = [await connect(first, "session")];
  for (const pgpool of [first, second]) {
    for (const setup of ["SELECT 1", "LISTEN x", "CREATE TEMP TABLE pin ()"]) {
      const client = await connect(pgpool);
      await client.rows(setup);
      writers.push(client);
    }
  }
  const operators = [await operatorOf(first), await operatorOf(second)];
  const succeeds = { code: 0 };
  expect(await first.pcp(["pause", "--duration", "1min", "--peers"])).toMatchObject(succeeds);
  const insert = (client: RawClient) => client.rows("INSERT INTO written VALUES (1)");
  const inserts = [...writers.map(insert), connect(second).then(insert)];
  for (const pgpool of [first, second]) extendPools(pgpool, "[databases]\nadded =\n");
  expect(await second.pcp(["reload_config", "--peers"])).toMatchObject(succeeds);
  for (const operator of operators) {
    expect(await operator.rows("SHOW DATABASES")).toContainEqual(
      expect.objectContaining({ name: "added" }),
    );
    await eventually(
      () => operator.rows("SHOW CLIENTS"),
      (all) => all.filter(({ state }) => state === "waiting").length >= 4,
    );
  }
  expect(await primary.value("SELECT count(*) FROM written")).toBe("0");
  expect(await first.pcp(["resume", "--peers"])).toMatchObject(succeeds);
  await Promise.all(inserts);
});

test("RELOAD and pgpool reload wait for a worker that is stopped", async () => {
  const pid = workersOf(second)[0] ?? Number.NaN;
  const reloadCount = () => second.log().split("reload config files").length;
  const before = reloadCount();
  let hasReturned = false;
  process.kill(pid, "SIGSTOP");
  const reloads = [second.pcp(["reload_config"]), runCommand([...second.argv, "reload"])].map(
    (reload) =>
      reload.finally(() => {
        hasReturned = true;
      }),
  );
  try {
    await eventually(() => reloadCount() === before + 2);
    await second.pcp(["node_count"]); // time for an early return
    expect(hasReturned).toBe(false);
  } finally {
    process.kill(pid, "SIGCONT");
  }
  expect(await Promise.all(reloads)).toMatchObject([{ code: 0 }, { code: 0 }]);
});

test("an unreachable peer is named, and nobody is paused", async () => {
  const operator = await operatorOf(first);
  extendPools(first, `3 = host=127.0.0.1 port=${await freePort()}\n`);
  await operator.rows("RELOAD");
  expect((await errorOf(operator, "PAUSE ON PEERS"))?.M).toMatch(/^PAUSE failed on peer 3 /);
  for (const pgpool of [first, second])
    expect(await isPaused(await operatorOf(pgpool))).toBe(false);
});

test("the nodes of a watchdog cluster are peers", async () => {
  await using own = new Scope();
  const cluster = await WatchdogCluster.create(own, {
    backends: [primary],
    config: { wd_authkey: "secret" },
  });
  await cluster.start();
  await cluster.untilAgreed();
  for (const { pgpool } of cluster.nodes) await pgpool.untilServing();
  // A plain resume fails unless that pgpool is paused.
  const steps = [
    [0, "pause --duration 1min --peers"],
    [1, "reload_config --peers"],
    [0, "resume"],
    [1, "resume"],
    [2, "resume"],
  ] as const;
  for (const [id, command] of steps)
    expect(await cluster.nodes[id]?.pgpool.pcp(command.split(" "))).toMatchObject({ code: 0 });
});
