/**
 * Failover, recovery and the watchdog under clock changes, file descriptor exhaustion and shutdown.
 */
import { expect } from "bun:test";
import { readdirSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  type Config,
  healthCheckConfig,
  pcp,
  script,
  withPgpool,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  mustRun,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const test = await testNeeding("dist/pgpool", "postgres");
const clockTest = await testNeeding("dist/pgpool", "postgres", "faketime");
const limitTest = await testNeeding("dist/pgpool", "postgres", "prlimit");

const limitFiles = ({ pid }: Pgpool, files: number) =>
  mustRun(["prlimit", `--pid=${pid}`, `--nofile=${files}:`]);

/** Starts a pgpool whose time of day `setClock` changes, as by "-1d". */
async function withClock(scope: Scope, config: Config) {
  const offset = join(scope.dir, "offset");
  writeFileSync(offset, "+0\n");
  const library = await mustRun(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
  const pgpool = await Pgpool.create(scope, {
    backends: [await Postgres.create(scope)],
    config,
    env: {
      LD_PRELOAD: library.trim(),
      FAKETIME_TIMESTAMP_FILE: offset,
      FAKETIME_NO_CACHE: "1",
      FAKETIME_DONT_FAKE_MONOTONIC: "1",
    },
  });
  // The library leaves these behind.
  const shared = ["faketime_shm", "sem.faketime_sem"].map(
    (name) => `/dev/shm/${name}_${pgpool.pid}`,
  );
  scope.defer(() => {
    for (const file of shared) rmSync(file, { force: true });
  });
  // The file is replaced at once, as it is read at any time.
  const setClock = (by: string) => {
    writeFileSync(`${offset}.new`, `${by}\n`);
    renameSync(`${offset}.new`, offset);
  };
  return { pgpool, setClock };
}

clockTest("client timeouts do not depend on the wall clock", async () => {
  await using scope = new Scope();
  const config = { client_idle_limit: 600, connection_life_time: 600, workers: 2 };
  const { pgpool, setClock } = await withClock(scope, config);
  const login = { user: superuser, database: "test" };
  const [idle, silent] = [
    await RawClient.login(pgpool.tcp, login),
    await RawClient.connect(pgpool.tcp),
  ];
  const connectedAt = async () =>
    (await pgpool.show("pool_pools")).map(({ client_connection_time: at }) => at).find(Boolean) ??
    "";
  const before = await connectedAt();
  for (const by of ["+1d", "-1d"]) {
    const limited = await RawClient.login(pgpool.tcp, login);
    await limited.query("PGPOOL SET client_idle_limit = 1");
    setClock(by);
    await limited.closed();
  }
  await silent.login(login);
  for (const client of [idle, silent]) await client.rows("SELECT 1");
  await eventually(connectedAt, (at) => at !== "" && at < before);
  for (const client of [idle, silent]) await client.terminate();
});

clockTest("health checks continue when the clock is set back", async () => {
  await using scope = new Scope();
  const { pgpool, setClock } = await withClock(scope, healthCheckConfig(1));
  const lastCheck = async () => {
    const [{ last_successful_health_check: at = "" } = {}] =
      await pgpool.show("pool_health_check_stats");
    return at;
  };
  const before = await eventually(lastCheck, (at) => at !== "");
  setClock("-1d");
  await eventually(lastCheck, (at) => at < before);
});

limitTest("a command starts once file descriptors are available", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const nodes = [primary, await primary.createStandby()];
  const failover = script(scope, "failover");
  const config = { workers: 1, failover_command: `${failover.path} %d` };
  await withPgpool(scope, nodes, config, async ({ pgpool }) => {
    const open = new Set(readdirSync(`/proc/${pgpool.pid}/fd`).map(Number));
    const free = Array.from({ length: 1024 }, (_, fd) => fd).filter((fd) => !open.has(fd));
    // Two descriptors are enough for the order, but not for the start of a command.
    await limitFiles(pgpool, free[2] ?? 0);
    const detached = pcp(pgpool, "detach-node", "1");
    await pgpool.logged(/a command cannot be started yet/);
    await limitFiles(pgpool, 1024);
    expect((await detached).stderr).toBe("");
    expect(await eventually(failover.calls, Boolean)).toBe("1\n");
  });
});

limitTest(
  "a leader out of file descriptors releases the delegate IP when its lease expires",
  async () => {
    await using scope = new Scope();
    const ip = script(scope, "ip");
    script(scope, "ping");
    const paths = { if_cmd_path: scope.dir, arping_path: scope.dir, ping_path: scope.dir };
    const cluster = await WatchdogCluster.create(scope, {
      backends: [await Postgres.create(scope)],
      programs: [undefined, undefined],
      // The commands only take notes, so this is an address that the host has anyway.
      config: { wd_leader_lease: true, delegate_ip: "127.0.0.1", arping_cmd: "ping", ...paths },
      configOf: (id) => ({ if_up_cmd: `ip up ${id}`, if_down_cmd: `ip down ${id}` }),
    });
    await cluster.start();
    const { id, pgpool } = await cluster.untilAgreed();
    const other = cluster.pgpool(1 - id);
    scope.defer(() => other.kill());
    scope.defer(() => pgpool.kill());
    await pgpool.logged(/successfully acquired the delegate IP/);
    await limitFiles(pgpool, 3);
    other.signal("SIGSTOP");
    await eventually(ip.calls, (calls) => calls.endsWith(`down ${id}\n`));
    expect(pgpool.log()).not.toContain("internal error");
  },
);

test("a recovery aborted by shutdown reports the reason", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  writeFileSync(join(primary.dataDir, "copy"), "#!/bin/sh\nsleep 60\n", { mode: 0o755 });
  const pgpool = await Pgpool.create(scope, {
    backends: [primary, { host: "127.0.0.1", port: await freePort() }],
    pcpUsers: [pcpAdmin],
    files: { pgpool_status: "up\ndown" },
    config: {
      backend_data_directory0: primary.dataDir,
      backend_data_directory1: join(scope.dir, "unused"),
      recovery_user: superuser,
      recovery_1st_stage_command: "copy",
    },
  });
  await pgpool.untilServing();
  const recovered = pcp(pgpool, "recovery-node", "1");
  await pgpool.logged(/starting recovery command/);
  expect(await pgpool.stop()).toBe("exit 0");
  expect((await recovered).stderr).toContain("pgpool is stopping");
});
