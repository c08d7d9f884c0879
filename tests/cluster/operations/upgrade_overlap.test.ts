/**
 * After `pgpool upgrade`, clients of the old process have the same guarantees as those of the new
 * one.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { existsSync, readFileSync } from "node:fs";
import { type Config, healthCheckConfig } from "../harness/failover_fixture.ts";
import {
  cancelRequest,
  eventually,
  freePort,
  isAlive,
  Postgres,
  processTree,
  RawClient,
  Scope,
  superuser,
} from "../harness/harness.ts";
import { logFile, start } from "../harness/upgrade_fixture.ts";

const servers = new Scope();
let primary: Postgres;
let standby: Postgres;
beforeAll(async () => {
  primary = await Postgres.create(servers);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => servers.close());

/** `old` is a client from before any upgrade. Reads go to the standby, and the table `t` is empty. */
async function fixture(scope: Scope, config: Config = {}, backends = [primary, standby]) {
  await primary.sql("DROP TABLE IF EXISTS t; CREATE TABLE t (n int)");
  await standby.catchUpWith(primary);
  const usual = { pool_mode: "transaction", backend_weight0: 0, admin_users: superuser };
  const started = await start(scope, backends, { ...usual, ...config });
  const connect = async (database = "test") => {
    const client = await RawClient.login(started.pgpool.tcp, {
      user: superuser,
      database,
      password: "secret",
    });
    scope.defer(() => client.destroy());
    return client;
  };
  const mustUpgrade = async () => expect(await started.upgrade()).toMatchObject({ code: 0 });
  return { ...started, connect, mustUpgrade, old: await connect() };
}

const insert = "INSERT INTO t VALUES (1)";
const rowCount = () => primary.value("SELECT count(*) FROM t");
const sleeping = () =>
  primary.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
const readsOnStandby = async (client: RawClient) => {
  const [{ port } = {}] = await client.rows("SELECT current_setting('port') AS port");
  return port === String(standby.port);
};

test("console commands apply to clients of both processes", async () => {
  await using scope = new Scope();
  const { old, pgpool, connect, upgrade, mustUpgrade } = await fixture(scope);
  await Bun.write(`${pgpool.dir}/pool_passwd`, `${superuser}:TEXTsecret\n`);
  const oldOperator = await connect("pgbouncer");
  await oldOperator.rows("DISABLE template1");
  await oldOperator.rows("PAUSE");
  expect((await upgrade()).stderr).toContain("RESUME it first");
  await oldOperator.rows("RESUME");
  await mustUpgrade();
  for (const order of ["PAUSE", "RELOAD"])
    await expect(oldOperator.rows(order)).rejects.toThrow("being replaced");
  await expect(connect("template1")).rejects.toThrow("does not allow");

  const operator = await connect("pgbouncer");
  await old.rows(`BEGIN; ${insert}`);
  const rowsAtPause = operator.rows("PAUSE").then(rowCount);
  await eventually(
    () => oldOperator.rows("SHOW STATE"),
    (rows) => rows.some(({ key, value }) => key === "paused" && value === "yes"),
  );
  await old.rows("COMMIT");
  expect(await rowsAtPause).toBe("1");
  const held = old.rows(insert);
  expect(await rowCount()).toBe("1");
  await operator.rows("RESUME");
  await held;
  await operator.rows("KILL test");
  expect((await old.query(insert)).errors).toMatchObject([{ C: "57P01" }]);
}, 60_000);

test("the old process uses a node that a reload adds, and a drain of it waits for its clients", async () => {
  await using scope = new Scope();
  const { old, pgpool, mustUpgrade } = await fixture(scope, { recovery_timeout: 1 }, [primary]);
  await mustUpgrade();
  pgpool.writeFiles({
    backend_hostname1: standby.host,
    backend_port1: standby.port,
    backend_weight1: 1,
  });
  await pgpool.pcp(["reload_config"]);
  await pgpool.pcp(["attach_node", "-n", "1"]);
  await eventually(() => readsOnStandby(old));
  await old.rows("BEGIN READ ONLY");
  expect(await readsOnStandby(old)).toBe(true);
  const drain = () => pgpool.pcp(["detach_node", "-g", "-n", "1"]);
  expect((await drain()).stderr).toContain("timed out waiting for clients");
  await old.rows("TABLE t");
  await old.rows("COMMIT");
  expect(await drain()).toMatchObject({ stderr: "" });
  expect(await readsOnStandby(old)).toBe(false);
}, 60_000);

test.each(["the upgrade", "a later reload"])(
  "if %s gives a database a new address, only its clients of the old process are disconnected",
  async (step) => {
    await using scope = new Scope();
    const poolsFile = `${scope.makeDir("pools")}/pools.ini`;
    const setPort = (port: number) =>
      Bun.write(poolsFile, `[databases]\ntest = host=${primary.host} port=${port}\n* =\n`);
    await setPort(primary.port);
    const { old, pgpool, mustUpgrade } = await fixture(scope, { pools_file: poolsFile }, [primary]);
    const other = await RawClient.login(pgpool.tcp, { user: "postgres", database: "postgres" });
    if (step === "a later reload") {
      await mustUpgrade();
      await old.rows(insert);
    }
    await setPort(standby.port);
    await (step === "the upgrade" ? mustUpgrade() : pgpool.pcp(["reload_config"]));
    await old.closed();
    expect(await other.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    await other.terminate();
  },
  60_000,
);

test("no client misses a write of the other process, and the cache works when the old one has ended", async () => {
  await using scope = new Scope();
  const config = { memory_cache_enabled: true, read_consistency: "global" };
  const { old, pid, connect, mustUpgrade } = await fixture(scope, config);
  const oldPid = pid();
  expect(await old.rows("TABLE t")).toHaveLength(0);
  await mustUpgrade();
  const young = await connect();
  await standby.sql("SELECT pg_wal_replay_pause()");
  try {
    await young.rows(insert);
    for (const client of [old, young]) expect(await client.rows("TABLE t")).toHaveLength(1);
    await old.rows(insert);
    expect(await young.rows("TABLE t")).toHaveLength(2);
  } finally {
    await standby.sql("SELECT pg_wal_replay_resume()");
  }
  await old.terminate();
  await eventually(() => !isAlive(oldPid));
  await eventually(
    () => young.rows("TABLE t").then(() => young.rows("SHOW pool_cache")),
    ([{ num_cache_hits } = {}]) => Number(num_cache_hits) > 0,
  );
}, 60_000);

test("workers and a single process see each other's DDL, and a fast stop ends all statements", async () => {
  await using scope = new Scope();
  const { old, pgpool, connect, mustUpgrade, stop } = await fixture(scope);
  pgpool.writeFiles({ workers: 2 });
  await mustUpgrade();
  const young = await connect();
  for (const [reader, writer] of [
    [old, young],
    [young, old],
  ] as const) {
    await reader.rows("ALTER TABLE t SET LOGGED");
    await standby.catchUpWith(primary);
    await reader.rows("TABLE t");
    await writer.rows("ALTER TABLE t SET UNLOGGED");
    await standby.catchUpWith(primary);
    await eventually(() => reader.rows("TABLE t"));
  }
  const running = old.query("INSERT INTO t SELECT 1 FROM pg_sleep(60)");
  await eventually(sleeping, (count) => count === "1");
  await stop();
  expect((await running).errors).toMatchObject([{ S: "FATAL", C: "57P01" }]);
  await eventually(sleeping, (count) => count === "0");
}, 60_000);

test.each([1, 2])(
  "with workers = %d the sender of a cancel request waits until the old process has passed it on",
  async (workers) => {
    await using scope = new Scope();
    const config = { workers, ...logFile(scope) };
    const { pgpool, pid, connect, mustUpgrade } = await fixture(scope, config, [primary]);
    const [old, oldPid] = [await RawClient.connect(pgpool.tcp), pid()];
    scope.defer(() => old.destroy());
    const { key } = await old.login({ user: superuser, database: "test" });
    await mustUpgrade();
    const running = old.query("SELECT pg_sleep(60)");
    await eventually(sleeping, (count) => count === "1");
    const request = await RawClient.connect(pgpool.tcp);
    const log = () => readFileSync(`${scope.dir}/logs/log`, "utf8");
    const logAtClose = request.closed().then(log);
    process.kill(oldPid, "SIGSTOP");
    try {
      request.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(0)));
      await (await connect()).rows("SELECT 1");
      // A driver sends its next statement when this connection is closed.
      expect(await Promise.race([logAtClose, "open"])).toBe("open");
    } finally {
      process.kill(oldPid, "SIGCONT");
    }
    expect(await logAtClose).not.toContain("invalid cancel key");
    expect((await running).errors).toMatchObject([{ C: "57014" }]);
  },
  60_000,
);

test.each([1, 2])(
  "with workers = %d the idle connections of one process do not keep the other from dropping a database",
  async (workers) => {
    await using scope = new Scope();
    const { old, connect, mustUpgrade } = await fixture(scope, { workers }, [primary]);
    const [first, second] = [`first${workers}`, `second${workers}`];
    await old.rows(`CREATE DATABASE ${first}`);
    await old.rows(`CREATE DATABASE ${second}`);
    const visitor = await connect(first);
    await mustUpgrade();
    const young = await connect();
    await visitor.rows("SELECT 1");
    await young.rows(`DROP DATABASE ${first}`);
    await (await connect(second)).terminate();
    await old.rows(`DROP DATABASE ${second}`);
  },
  60_000,
);

test("a client whose login the server no longer accepts keeps its shared connection until it leaves", async () => {
  await using scope = new Scope();
  const { pgpool, mustUpgrade } = await fixture(scope, {}, [primary]);
  await primary.sql("CREATE ROLE former LOGIN");
  const client = await RawClient.login(pgpool.tcp, { user: "former", database: "test" });
  scope.defer(() => client.destroy());
  await primary.sql("ALTER ROLE former NOLOGIN");
  await client.rows("SELECT 1");
  await mustUpgrade();
  expect((await client.query("SELECT 1")).errors).toEqual([]);
  await client.terminate();
  await eventually(
    () => primary.value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'former'"),
    (count) => count === "0",
  );
}, 60_000);

test.each([1, 4])(
  "the old process keeps one idle connection for %d idle clients",
  async (remaining) => {
    await using scope = new Scope();
    const { pgpool, mustUpgrade } = await fixture(scope, { min_pool_size: 2 }, [primary]);
    const user = `crowd_${remaining}`;
    await primary.sql(`CREATE ROLE ${user} LOGIN`);
    const connections = () =>
      primary.value(`SELECT count(*) FROM pg_stat_activity WHERE usename = '${user}'`);
    const clients: RawClient[] = [];
    for (let i = 0; i < 4; i++) {
      const client = await RawClient.login(pgpool.tcp, { user, database: "test" });
      scope.defer(() => client.destroy());
      await client.rows("BEGIN; SELECT 1");
      clients.push(client);
    }
    for (const client of clients) await client.rows("COMMIT");
    for (const client of clients.slice(remaining)) await client.terminate();
    expect(await connections()).toBe("4");
    await mustUpgrade();
    await eventually(connections, (count) => count === "1");
  },
  60_000,
);

/** A command that runs until the test ends it. */
function heldCommand({ dir }: Scope) {
  const mark = `${dir}/running`;
  return {
    text: `touch ${mark}; while test -e ${mark}; do sleep 0.05; done`,
    untilRunning: () => eventually(() => existsSync(mark)),
    end: () => Bun.file(mark).delete(),
  };
}

test("an upgrade is rejected during a failover, and later closes the addresses that it gives up", async () => {
  await using scope = new Scope();
  const command = heldCommand(scope);
  const config = { backend_flag1: "ALLOW_TO_FAILOVER", failover_command: command.text };
  const { pgpool, connect, upgrade, mustUpgrade } = await fixture(scope, config);
  const detached = pgpool.pcp(["detach_node", "-n", "1"]);
  await command.untilRunning();
  expect((await upgrade()).stderr).toContain("a failover is in progress");
  await command.end();
  await detached;
  pgpool.writeFiles({ port: await freePort() });
  await mustUpgrade();
  await expect(connect()).rejects.toThrow("ECONNREFUSED");
  expect(existsSync(pgpool.socketPath)).toBe(false);
}, 60_000);

test.each(["streaming_replication", "raw"])(
  "in %s the old process gives up a detached node for writes before failover_command has ended",
  async (mode) => {
    await using scope = new Scope();
    const command = heldCommand(scope);
    const { old, pgpool, connect, mustUpgrade } = await fixture(scope, {
      backend_clustering_mode: mode,
      backend_flag0: "ALLOW_TO_FAILOVER",
      failover_command: command.text,
      search_primary_node_timeout: 1,
    });
    const bystander = await connect();
    await old.rows(`BEGIN; ${insert}`);
    await mustUpgrade();
    const detached = pgpool.pcp(["detach_node", "-n", "0"]);
    await command.untilRunning();
    try {
      await eventually(
        () => bystander.rows("SHOW pool_nodes"),
        ([{ status } = {}]) => status === "down",
      );
      expect((await old.query("COMMIT")).errors).toMatchObject([{ C: "57P01" }]);
    } finally {
      await command.end();
      await detached;
    }
    expect(await rowCount()).toBe("0");
  },
  60_000,
);

test("an upgrade is rejected while a node is drained", async () => {
  await using scope = new Scope();
  const { old, pgpool, upgrade } = await fixture(scope, { backend_flag1: "ALLOW_TO_FAILOVER" });
  await old.rows("BEGIN READ ONLY");
  expect(await readsOnStandby(old)).toBe(true);
  const detached = pgpool.pcp(["detach_node", "-g", "-n", "1"]);
  await eventually(
    () => pgpool.show("pool_nodes"),
    ([, { status } = {}]) => status === "down",
  );
  const { stderr } = await upgrade();
  await old.rows("COMMIT");
  expect(await detached).toMatchObject({ stderr: "" });
  expect(pgpool.status()).toMatch(/\ndown\n$/);
  expect(stderr).toContain("an admin command for a node is in progress");
}, 60_000);

/** Begins an upgrade whose new process has read its files, and waits for the standby until `finish`. */
async function heldUpgrade(scope: Scope) {
  const staged = await fixture(scope, { backend_flag1: "ALLOW_TO_FAILOVER", ...logFile(scope) });
  const log = () => readFileSync(`${scope.dir}/logs/log`, "utf8");
  const searches = () => log().split("waiting for finding a primary node").length;
  const before = searches();
  standby.suspend();
  scope.defer(() => standby.continue());
  const upgraded = staged.upgrade();
  await eventually(() => searches() > before);
  const finish = () => {
    standby.continue();
    return upgraded;
  };
  return { ...staged, log, finish };
}

test("while the new process starts, node commands are rejected and a reload applies to both", async () => {
  await using scope = new Scope();
  const { pgpool, pid, finish } = await heldUpgrade(scope);
  const detached = pgpool.pcp(["detach_node", "-n", "1"]);
  pgpool.writeFiles({ client_idle_limit: 77 });
  process.kill(pid(), "SIGHUP");
  const { stderr } = await detached;
  expect(await finish()).toMatchObject({ code: 0 });
  // On a busy machine the new process may have got the order.
  if (!pgpool.status().includes("down")) expect(stderr).toContain("being replaced");
  await eventually(
    () => pgpool.sql("PGPOOL SHOW client_idle_limit"),
    ([{ client_idle_limit: limit } = {}]) => limit === "77s",
  );
}, 60_000);

test("a stop while the new process starts ends that too", async () => {
  await using scope = new Scope();
  const { pid, connect, log, finish } = await heldUpgrade(scope);
  const processes = processTree(pid());
  expect(processes).toHaveLength(2);
  process.kill(pid(), "SIGINT");
  await eventually(() => log().includes("shutting down by signal"));
  await finish();
  await eventually(() => !processes.some(isAlive));
  await expect(connect()).rejects.toThrow("ECONNREFUSED");
}, 60_000);

test("in native replication both processes write to the same nodes", async () => {
  await using scope = new Scope();
  const replica = await Postgres.create(scope);
  await replica.sql(`CREATE TABLE t (n int); ${insert}`);
  const command = heldCommand(scope);
  const config = {
    backend_clustering_mode: "native_replication",
    pool_mode: "session",
    backend_flag1: "ALLOW_TO_FAILOVER",
    failover_if_affected_tuples_mismatch: true,
    failback_command: command.text,
  };
  const { old, pgpool, connect, mustUpgrade } = await fixture(scope, config, [primary, replica]);
  const bystander = await connect();
  await mustUpgrade();
  await old.query("DELETE FROM t");
  // The old process says "down" only when the new one has detached the node.
  await eventually(
    () => bystander.rows("SHOW pool_nodes"),
    ([, { status } = {}]) => status === "down",
  );
  const attached = pgpool.pcp(["attach_node", "-n", "1"]);
  await command.untilRunning();
  expect((await bystander.closed()).at(-1)?.body.toString()).toContain("was attached");
  await command.end();
  await attached;
}, 60_000);

test("the old process stays in charge when the new one does not find the primary", async () => {
  await using scope = new Scope();
  const { pgpool, upgrade } = await fixture(scope, { backend_flag1: "ALLOW_TO_FAILOVER" });
  pgpool.writeFiles({ backend_port0: await freePort() });
  expect((await upgrade()).stderr).toContain("could not find the primary");
  await pgpool.pcp(["detach_node", "-n", "1"]);
  expect(pgpool.status()).toMatch(/^(up|waiting)\ndown\n$/);
}, 60_000);

test("without health checks the old process reattaches a primary that only it could not reach", async () => {
  await using scope = new Scope();
  const config = { ...healthCheckConfig(2), health_check_period: 0, ...logFile(scope) };
  const { old, mustUpgrade } = await fixture(scope, config);
  await mustUpgrade();
  await primary.stop();
  const inserted = old.query(insert);
  try {
    await eventually(() =>
      readFileSync(`${scope.dir}/logs/log`, "utf8").includes("Quarantine done"),
    );
  } finally {
    await primary.start();
  }
  expect((await inserted).errors).toEqual([]);
}, 60_000);

test("snapshot isolation allows no second process", async () => {
  await using scope = new Scope();
  const config = { backend_clustering_mode: "snapshot_isolation" };
  const { upgrade } = await start(scope, [primary], config);
  expect(await upgrade()).toMatchObject({ code: 1, stderr: expect.stringContaining("restart") });
}, 60_000);

// This test comes last, as it stops the primary.
test("after two upgrades the clients of the oldest process wait for the next primary", async () => {
  await using scope = new Scope();
  const config = { ...healthCheckConfig(2), failover_method: "promote", fence_command: "sleep 1" };
  const { old, mustUpgrade } = await fixture(scope, config);
  await mustUpgrade();
  await mustUpgrade();
  await primary.stop();
  expect((await old.query(insert)).errors).toEqual([]);
}, 60_000);
