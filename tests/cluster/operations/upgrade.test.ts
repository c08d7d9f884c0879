/** `pgpool upgrade` under load: another process takes over, and no client notices. */

import { expect } from "bun:test";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { healthCheckConfig, script, withDiagnostics } from "../harness/failover_fixture.ts";
import {
  cancelRequest,
  eventually,
  freePort,
  isAlive,
  mustRun,
  occupy,
  ourBinary,
  Postgres,
  RawClient,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { Site } from "../harness/replicated_site.ts";
import { logFile, start } from "../harness/upgrade_fixture.ts";
import { WriteLoad } from "../harness/write_load.ts";

const upgradeTest = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };

upgradeTest(
  "two upgrades are transparent to existing, connecting and disconnecting clients",
  async () => {
    await using scope = new Scope();
    const server = await Postgres.create(scope);
    await server.sql("CREATE TABLE acked (id int)");
    const http_port = await freePort();
    const { pgpool, pid, upgrade, stop } = await start(scope, [server], { http_port });
    const first = pid();
    const load = new WriteLoad(pgpool, 4);
    let isWanted = true;
    const refusals: string[] = [];
    /** Each time a client, by turns over TCP and the Unix socket; or a question by HTTP. */
    const comeAndGo = async (visit: (round: number) => Promise<unknown>) => {
      for (let round = 0; isWanted; round++) {
        await visit(round).catch((error: unknown) => refusals.push(String(error)));
      }
    };
    const visitors = [0, 1].map(() =>
      comeAndGo(async (round) => {
        const target = round % 2 === 0 ? pgpool.tcp : { path: pgpool.socketPath };
        await RawClient.session(target, login, (client) => client.rows("SELECT 1"));
      }),
    );
    const prober = comeAndGo(async () => {
      const { status } = await fetch(`http://127.0.0.1:${http_port}/health/ready`);
      if (status !== 200) refusals.push(`/health/ready: ${status}`);
    });
    const sleeper = await RawClient.connect(pgpool.tcp, 60_000);
    const { key } = await sleeper.login(login);
    await sleeper.rows("BEGIN");
    await load.untilAcked(50);

    expect(await upgrade()).toMatchObject({
      code: 0,
      stderr: "",
      stdout: expect.stringMatching(
        /^process \d+ has taken over from \d+, which is draining its \d+ c/,
      ),
    });
    const second = pid();
    expect(second).not.toBe(first);
    await load.untilAcked(load.acked.length + 50);
    expect(await upgrade()).toMatchObject({ code: 0, stderr: "" });
    const third = pid();
    expect([isAlive(first), isAlive(second), third === second]).toEqual([true, true, false]);
    await load.untilAcked(load.acked.length + 50);

    // A cancel request comes to the newest process, and is for a client of the oldest.
    const slept = sleeper.query("SELECT pg_sleep(60)");
    await eventually(
      () => server.value("SELECT count(*) FROM pg_stat_activity WHERE query ~ '^SELECT pg_sleep'"),
      (count) => count === "1",
    );
    const request = await RawClient.connect(pgpool.tcp);
    request.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(0)));
    expect((await slept).errors[0]?.C).toBe("57014");
    request.destroy();

    isWanted = false;
    await Promise.all([...visitors, prober]);
    await load.stop();
    expect([refusals, load.failures, load.sessionsLost]).toEqual([[], [], 0]);
    expect(await server.value("SELECT count(*) FROM acked")).toBe(`${load.acked.length}`);

    // A stop is for all of them.
    expect(isAlive(first)).toBe(true);
    expect(await stop()).toMatchObject({ code: 0 });
    await eventually(
      () => [first, second, third].filter((each) => isAlive(each)),
      (left) => left.length === 0,
      { what: "all three to end" },
    );
    expect(existsSync(pgpool.socketPath)).toBe(false);
    sleeper.destroy();
  },
  120_000,
);

upgradeTest(
  "the old process continues if the new configuration is unusable",
  async () => {
    await using scope = new Scope();
    const server = await Postgres.create(scope);
    const { pgpool, pid, upgrade } = await start(scope, [server], {});
    const before = pid();
    pgpool.writeFiles({ num_init_children: "many" });
    expect(await upgrade()).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(/num_init_children.*\n(.*\n)*Upgrade canceled/),
    });
    const taken = await freePort();
    const other = await occupy(taken);
    pgpool.writeFiles({ pcp_port: taken });
    expect(await upgrade()).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(
        /the old one is still running\n(.*\n)*.*failed to bind a socket/,
      ),
    });
    other?.close();
    expect(pid()).toBe(before);
    expect(await pgpool.sql("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    pgpool.writeFiles({});
    expect(await upgrade()).toMatchObject({ code: 0, stderr: "" });
    await eventually(() => !isAlive(before));
    expect(await pgpool.sql("SELECT 1 AS one")).toEqual([{ one: "1" }]);
  },
  60_000,
);

upgradeTest(
  "after an upgrade one process runs the failover, and clients of both continue",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const standby = await primary.createStandby();
    const failover = script(scope, "failover");
    const config = { ...healthCheckConfig(2), ...logFile(scope), failover_command: failover.path };
    const { pgpool, upgrade } = await start(scope, [primary, standby], config);
    const log = () => readFileSync(join(scope.dir, "logs/log"), "utf8");
    await withDiagnostics([{ log }], async () => {
      const old = await RawClient.login(pgpool.tcp, login);
      await old.rows("CREATE TABLE t (a int)");
      expect(await upgrade()).toMatchObject({ code: 0 });
      const young = await RawClient.login(pgpool.tcp, login);
      await primary.kill();
      await eventually(failover.calls, Boolean, { what: "failover_command" });
      await standby.promote();
      for (const client of [old, young]) {
        await eventually(
          () => client.query("INSERT INTO t VALUES (1)"),
          ({ errors }) => errors.length === 0,
          { deadlineMs: 40_000, what: "a write on the new primary" },
        );
        await client.terminate();
      }
      expect(failover.calls().trim().split("\n")).toHaveLength(1);
    });
  },
  120_000,
);

upgradeTest(
  "a detach after an upgrade also applies to the old process",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const standby = await primary.createStandby();
    const { pgpool, upgrade } = await start(scope, [primary, standby], healthCheckConfig(2));
    const old = await RawClient.login(pgpool.tcp, login);
    const untilSeen = (status: RegExp) =>
      eventually(
        async () => {
          const [, { status } = {}] = await old.rows("SHOW pool_nodes");
          return status ?? "";
        },
        (seen) => status.test(seen),
      );
    expect(await upgrade()).toMatchObject({ code: 0 });
    expect(await pgpool.pcp(["detach_node", "-n", "1"])).toMatchObject({ stderr: "" });
    await untilSeen(/down/);
    expect(await pgpool.pcp(["attach_node", "-n", "1"])).toMatchObject({ stderr: "" });
    await untilSeen(/up|waiting/);
    await old.terminate();
  },
  60_000,
);

const siteTest = await testNeeding("dist/pgpool", "postgres (system)", "psql");
siteTest(
  "in replication modes, no server is recovered while clients of the old process write",
  async () => {
    await using scope = new Scope();
    const site = await Site.create(scope, 2, "-m", "r");
    await site.sql("CREATE TABLE t (n int)");
    const old = await site.login();
    await old.rows("INSERT INTO t VALUES (1)");
    await site.crash(1);
    await site.untilStatuses("up down");
    await site.configure("recovery_timeout = 2");
    const argv = [ourBinary()?.path ?? "", "upgrade", "-f", join(site.dir, "etc/pgpool.conf")];
    // The upgrade is refused until failover_command has ended.
    await eventually(() => mustRun(argv as [string, ...string[]], { owner: scope.owner }));
    expect(await site.recover(1)).toContain("waiting connection closed in the other pgpools");
    await old.rows("INSERT INTO t VALUES (2)");
    await old.terminate();
    await site.configure("recovery_timeout = 90");
    expect(await site.recover(1)).toBe("");
    const [first, second] = await site.contents(2);
    expect(first).toEqual(second ?? []);
  },
  180_000,
);

const notifyTest = await testNeeding("dist/pgpool", "postgres", "python3");
notifyTest(
  "the service manager is notified of readiness, the main PID and shutdown",
  async () => {
    await using scope = new Scope();
    const path = join(scope.dir, "notify");
    const script = `import socket
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
s.bind("${path}")
while True: print(s.recv(100).decode(), flush=True)`;
    const manager = scope.start({
      name: "service manager",
      argv: ["python3", "-c", script],
      logPath: join(scope.dir, "notify.log"),
    });
    await eventually(() => existsSync(path));
    const server = await Postgres.create(scope);
    const env = { NOTIFY_SOCKET: path };
    const { pid, upgrade, stop } = await start(scope, [server], {}, env);
    const received = (words: string) =>
      eventually(
        () => manager.log().trim(),
        (log) => log === words,
      );
    await received("READY=1");
    expect(await upgrade()).toMatchObject({ code: 0 });
    const successor = `MAINPID=${pid()}`;
    await received(`READY=1\n${successor}`);
    await stop();
    await received(`READY=1\n${successor}\nSTOPPING=1`);
  },
  60_000,
);
