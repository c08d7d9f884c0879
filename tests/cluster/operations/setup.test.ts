/** `pgpool setup` and the scripts it leaves, run as a user would: by the compiled binary, no sources. */
import { expect } from "bun:test";
import { existsSync, readdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  everyPostgres,
  findPostgres,
  freePorts,
  mustRun,
  occupy,
  ourBinary,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { rows, setup, workDir } from "../harness/setup_fixture.ts";

const setupTest = await testNeeding("dist/pgpool");
const systemTest = await testNeeding("dist/pgpool", "postgres (system)", "psql");

/** Command lines that name the directory: its servers, and whatever they started. */
async function processesOf(dir: string): Promise<readonly string[]> {
  const all = await mustRun(["ps", "-eo", "args"]);
  return all.split("\n").filter((line) => line.includes(`${dir}/`));
}

/** A server removes its pid file, for which whoever stops it waits, a moment before it is gone. */
const untilNoneLeft = (dir: string) =>
  eventually(
    () => processesOf(dir),
    ({ length }) => length === 0,
    { what: "all to be gone" },
  );

for (const install of await everyPostgres()) {
  setupTest(
    `streaming mode leaves a cluster that startall and shutdownall serve, with PostgreSQL ${install.major}`,
    async () => {
      await using scope = new Scope();
      const dir = workDir(scope);
      const port = await freePorts(5);
      scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));

      const created = await setup(dir, ["-n", "3", "-p", String(port), "-s"], install);
      expect(created).toMatchObject({ code: 0, stderr: "" });
      expect(created.stdout).toContain("creating a standby, data2, by online recovery");
      await untilNoneLeft(dir);
      const files = ["README.port", "bashrc.ports", "data0", "data2", "etc", "log", "pcppass"];
      expect(readdirSync(dir)).toEqual(
        expect.arrayContaining([...files, "pgpool_reload", "run", "shutdownall", "startall"]),
      );
      expect(statSync(join(dir, "pcppass")).mode & 0o777).toBe(0o600);

      // from elsewhere, with an environment that points elsewhere
      const env = { PGPORT: "1", PGDATA: "/nowhere" };
      await mustRun(["sh", join(dir, "startall")], { cwd: "/", env });
      const nodes = await rows(scope, port, "SHOW pool_nodes");
      expect(nodes.map(({ port: at, role }) => [Number(at) - port, role])).toEqual([
        [2, "primary"],
        [3, "standby"],
        [4, "standby"],
      ]);
      await rows(scope, port, "CREATE TABLE written (n int)");
      const slots = await rows(scope, port + 2, "SELECT slot_name FROM pg_replication_slots");
      expect(slots.map(({ slot_name: name }) => name).sort()).toEqual(["server1", "server2"]);
      expect(await mustRun([join(dir, "pgpool_reload")], { cwd: "/" })).toBe("");

      await mustRun([join(dir, "shutdownall")], { cwd: "/" });
      expect(existsSync(join(dir, "run/pgpool.pid"))).toBe(false);
      await untilNoneLeft(dir);
    },
    120_000,
  );
}

setupTest(
  "raw mode creates independent clusters; --no-stop leaves them running",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const [port, postgresPort] = [await freePorts(2), await freePorts(2)];
    scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));
    const args = ["-m", "n", "-p", String(port), "-pg", String(postgresPort), "--no-stop"];
    expect(await setup(dir, args)).toMatchObject({ code: 0, stderr: "" });
    for (const of of [port, postgresPort, postgresPort + 1]) {
      expect(await rows(scope, of, "SELECT current_user AS me")).toEqual([
        { me: scope.owner.name },
      ]);
    }
    const sql = "SELECT count(*) AS n FROM pg_stat_replication";
    expect(await rows(scope, postgresPort, sql)).toEqual([{ n: "0" }]);
  },
  120_000,
);

setupTest(
  "logical mode makes subscribers of the first cluster, and writes go to it alone",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const port = await freePorts(4);
    scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));
    const created = await setup(dir, ["-m", "l", "-p", String(port), "--no-stop"]);
    expect(created).toMatchObject({ code: 0, stderr: "" });
    const nodes = await rows(scope, port, "SHOW pool_nodes");
    expect(nodes.map(({ role }) => role)).toEqual(["primary", "standby"]);
    for (const of of [port + 2, port + 3])
      await rows(scope, of, "CREATE TABLE t (n int PRIMARY KEY)");
    await rows(scope, port + 3, "ALTER SUBSCRIPTION pgpool_test_1 REFRESH PUBLICATION");
    await rows(scope, port, "INSERT INTO t SELECT generate_series(1, 100)");
    await eventually(
      () => rows(scope, port + 3, "SELECT count(*) AS n FROM t"),
      ([row]) => Object.values(row ?? {})[0] === "100",
    );
  },
  120_000,
);

systemTest(
  "a standby without a slot catches up after shutdownall and startall",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const port = await freePorts(4);
    scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));
    const install = await findPostgres("system");
    expect(await setup(dir, ["-p", String(port), "--no-stop"], install)).toMatchObject({ code: 0 });
    const pgCtl = join(install?.bin ?? "", "pg_ctl");
    await mustRun([pgCtl, "-D", join(dir, "data1"), "stop"], { owner: scope.owner });
    await rows(scope, port + 2, "CREATE TABLE t AS SELECT 1 AS n");
    await rows(scope, port + 2, "SELECT pg_switch_wal()");
    // A checkpoint removes a segment only after it has been archived.
    const unarchived = "SELECT name FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    await eventually(async () => (await rows(scope, port + 2, unarchived)).length === 0);
    await mustRun([join(dir, "shutdownall")]);
    await mustRun([join(dir, "startall")]);
    await eventually(async () => (await rows(scope, port + 3, "SELECT n FROM t")).length === 1);
  },
  120_000,
);

systemTest(
  "after the primary is detached, the other servers are attached only once they stream",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const port = await freePorts(5);
    scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));
    const args = ["-n", "3", "-p", String(port), "--no-stop"];
    expect(await setup(dir, args, await findPostgres("system"))).toMatchObject({ code: 0 });
    // The old primary's shutdown checkpoint forks it, and the standby that still streams from it.
    const login = ["-w", "-h", "localhost", "-p", String(port + 1), "-U", scope.owner.name];
    await mustRun([ourBinary()?.path ?? "", "pcp", "detach_node", ...login, "-n", "0"], {
      env: { PCPPASSFILE: join(dir, "pcppass") },
      owner: scope.owner,
    });
    const untilRows = (at: number, sql: string, check: (found: object[]) => boolean) =>
      eventually(() => rows(scope, at, sql), check, { deadlineMs: 60_000 });
    const streaming = "SELECT FROM pg_stat_replication WHERE state = 'streaming'";
    await untilRows(port + 3, streaming, ({ length }) => length === 2);
    await rows(scope, port + 3, "CREATE TABLE t AS SELECT 1 AS n");
    for (const at of [port + 2, port + 4])
      await untilRows(at, "SELECT n FROM t", ({ length }) => length === 1);
    await eventually(
      () => rows(scope, port, "SHOW pool_nodes"),
      (nodes) => nodes.every(({ status }) => status !== "down"),
      { deadlineMs: 60_000 },
    );
  },
  120_000,
);

systemTest(
  "-c installs sample scripts that can rebuild a standby",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const port = await freePorts(4);
    scope.defer(() => runCommand(["sh", join(dir, "shutdownall")]).then(() => undefined));
    const created = await setup(dir, ["-c", "-r", "-p", String(port), "--no-stop"]);
    expect(created).toMatchObject({ code: 0, stderr: "" });
    const pgCtl = join((await findPostgres("system"))?.bin ?? "", "pg_ctl");
    const data = join(dir, "data1");
    await mustRun([pgCtl, "-D", data, "-m", "fast", "stop"], { owner: scope.owner });
    const words = `'localhost', '${data}', '${port + 2}', 1, '${port + 3}', 'localhost'`;
    const ask = (sql: string) => rows(scope, port + 2, sql, "template1");
    await ask(`SELECT pgpool_recovery('recovery_1st_stage', ${words})`);
    await ask(`SELECT pgpool_remote_start('localhost', '${data}')`);
    expect(await rows(scope, port + 3, "SELECT pg_is_in_recovery() AS standby")).toEqual([
      { standby: "t" },
    ]);
    await eventually(
      () => ask("SELECT application_name AS name FROM pg_stat_replication"),
      (found) => found.some(({ name }) => name === "server1"),
    );
  },
  120_000,
);

setupTest(
  "a failure is reported, and leaves the directory empty and nothing running",
  async () => {
    await using scope = new Scope();
    const dir = workDir(scope);
    const port = await freePorts(4);
    const squatter = await occupy(port + 3);
    scope.defer(() => {
      squatter?.close();
    });
    const created = await setup(dir, ["-n", "2", "-p", String(port)]);
    expect(created.code).toBe(1);
    expect(created.stderr).toMatch(
      /data1 (could not be recovered|did not start)\nDETAIL: .*Address already in use/,
    );
    expect(readdirSync(dir)).toEqual([]);
    await untilNoneLeft(dir);
    const log = /see (\S+)/.exec(created.stderr)?.[1] ?? "";
    expect(readFileSync(log, "utf8")).toContain("Address already in use");
    await mustRun(["rm", log]);
  },
  120_000,
);

setupTest("a directory that is not empty is rejected and left as it was", async () => {
  await using scope = new Scope();
  const dir = workDir(scope);
  writeFileSync(join(dir, "mine"), "mine");
  expect(await setup(dir, [])).toMatchObject({
    code: 1,
    stderr:
      "pgpool setup: Current directory is not empty. Please remove files and directories then try again.\n",
  });
  expect(readdirSync(dir)).toEqual(["mine"]);
});

setupTest("invalid arguments print the usage on stdout with exit code 1", async () => {
  const usage = /Usage:\n {2}pgpool setup /;
  for (const args of [["-o"], ["word"]]) {
    const { code, stdout } = await setup("/", args);
    expect(code).toBe(1);
    expect(stdout).toMatch(usage);
  }
});
