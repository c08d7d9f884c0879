/** `pgpool rejoin`, and the automatic attachment that follows. The demo test covers starting the server. */

import { expect } from "bun:test";
import {
  appendFileSync,
  existsSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { EtcdMembers } from "../harness/etcd.ts";
import {
  healthCheckConfig,
  pcp,
  primaryOf,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import { eventually, mustRun, Postgres, Scope, testNeeding } from "../harness/harness.ts";
import { failure, hba, rejoin, untilStreaming } from "../harness/rejoin.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const rejoinTest = await testNeeding("postgres (system)", "dist/pgpool");
const etcdTest = await testNeeding("postgres (system)", "dist/pgpool", "etcd");

rejoinTest(
  "a diverged primary is rewound on request, and a restarted pgpool attaches it",
  () =>
    withTestCluster(
      1,
      { failover_method: "promote", failover_max_lag: -1 },
      async ({ nodes: [old, next], pgpool }) => {
        if (old === undefined || next === undefined) throw new Error("no such node");
        expect(await rejoin(old.dataDir, [pgpool], "--discard-diverged")).toMatchObject(
          failure("current primary"),
        );
        await next.catchUpWith(old);
        await pgpool.logged(/if node 0 is lost a standby will be promoted/);
        await old.kill();
        await eventually(
          () => primaryOf(pgpool),
          (node) => node === 1,
          { deadlineMs: 30_000 },
        );
        await old.start();
        await old.sql("CREATE TABLE diverged ()");
        await pgpool.stop();
        await pgpool.start();
        await untilStatuses(pgpool, "down up");

        expect(await rejoin(old.dataDir, [old, next])).toMatchObject(failure("--discard-diverged"));
        expect(await old.value("SELECT to_regclass('diverged')")).toBe("diverged");
        expect(await rejoin(next.dataDir, [old], "--discard-diverged")).toMatchObject(
          failure("may be newer"),
        );

        const result = await rejoin(old.dataDir, [pgpool], "--discard-diverged", "--slot=zero");
        expect(result).toMatchObject({ code: 0, stdout: expect.stringContaining("pg_rewind") });
        expect(result.stderr).not.toContain("full copy");
        await old.stop();
        await old.start();
        await untilStreaming(next, "server0");
        await untilStatuses(pgpool, "up up");
        expect(await old.value("SELECT to_regclass('diverged')")).toBeNull();
        expect(await next.value("SELECT slot_name FROM pg_replication_slots WHERE active")).toBe(
          "zero",
        );
      },
      { settings: { wal_log_hints: "on" } },
    ),
  120_000,
);

rejoinTest(
  "an interrupted copy keeps the old data, one from release 0.4.0 is completed, and an empty directory is filled",
  async () => {
    await using scope = new Scope();
    const old = await Postgres.create(scope, { hba, settings: { wal_log_hints: "on" } });
    const next = await old.createStandby({ wal_log_hints: "on" });
    expect(await rejoin(old.dataDir, [next])).toMatchObject(failure("is a standby"));
    await next.sql("SELECT pg_promote()");
    await old.sql("CREATE TABLE diverged ()");
    await old.kill();
    const config = () => readFileSync(join(old.dataDir, "postgresql.conf"), "utf8");
    const before = config();

    const bin = scope.makeDir("programs");
    for (const name of ["postgres", "psql", "pg_controldata", "pg_waldump"])
      symlinkSync(old.program(name), join(bin, name));
    const fake = (name: string, body: string) =>
      writeFileSync(join(bin, name), `#!/bin/sh\n${body}\n`, { mode: 0o755 });
    fake("pg_rewind", 'echo "$* PGPASSWORD=$PGPASSWORD" >&2; exit 1');
    fake(
      "pg_basebackup",
      'mkdir "$2"; echo "port = 1" > "$2/postgresql.conf"; kill -INT $PPID; exec sleep 60',
    );
    const entries = readdirSync(old.dataDir).filter((name) => name !== "postmaster.pid");
    const interrupted = await rejoin(old.dataDir, [next], "--discard-diverged", `--bindir=${bin}`);
    expect(interrupted.stderr).toContain("interrupted");
    expect(interrupted.stderr.match(/\S*secret/g)).toEqual(["PGPASSWORD=secret"]);
    expect(readdirSync(old.dataDir).sort()).toEqual(entries.sort());
    expect(await rejoin(old.dataDir, [next])).toMatchObject(failure("1 committed transaction"));

    fake("pg_rewind", 'echo "port = 1" > "$2/postgresql.conf"; kill -KILL $PPID');
    await rejoin(old.dataDir, [next], "--discard-diverged", `--bindir=${bin}`);
    const resumed = await rejoin(old.dataDir, [old, next], "--before-start", `--bindir=${bin}`);
    expect(resumed).toMatchObject(failure("the previous run did not finish"));
    expect(config()).toBe(before);

    // Release 0.4.0 saved the server's own files, emptied the directory, and copied in place.
    const journal = `${old.dataDir}.pgpool_rejoin`;
    for (const name of entries.filter((each) => each.endsWith(".conf")))
      renameSync(join(old.dataDir, name), join(journal, "files", name));
    const record = {
      systemIdentifier: await next.value("SELECT system_identifier FROM pg_control_system()"),
      control: readFileSync(join(old.dataDir, "global/pg_control"), "base64"),
      tablespaces: {},
    };
    writeFileSync(join(journal, "record.json"), JSON.stringify(record));
    for (const name of ["global", "pg_wal"]) rmSync(join(old.dataDir, name), { recursive: true });
    writeFileSync(join(old.dataDir, "postgresql.conf"), "port = 1\n");
    await mustRun(["chown", "-R", `--reference=${old.dataDir}`, journal]);
    expect(await rejoin(old.dataDir, [next], "--application-name=repaired")).toMatchObject({
      code: 0,
    });
    expect(config()).toBe(before);
    expect(existsSync(journal)).toBe(false);
    await old.start();
    await untilStreaming(next, "repaired");

    await old.stop();
    for (const name of readdirSync(old.dataDir))
      rmSync(join(old.dataDir, name), { recursive: true });
    const notes = join(old.dataDir, "notes");
    writeFileSync(notes, "");
    expect(await rejoin(old.dataDir, [next], "--discard-diverged")).toMatchObject(
      failure("not a data directory"),
    );
    rmSync(notes);
    expect(
      await rejoin(old.dataDir, [next], `--port=${old.port}`, "--application-name=new"),
    ).toMatchObject({ code: 0 });
    await old.start();
    await untilStreaming(next, "new");
  },
  120_000,
);

etcdTest(
  "the next leader attaches a failed standby, but not one that an operator detached",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope, { hba });
    const [detached, failed] = [await primary.createStandby(), await primary.createStandby()];
    const etcd = await EtcdMembers.startQuick(scope);
    const cluster = await WatchdogCluster.create(scope, {
      backends: [primary, detached, failed],
      config: {
        ...healthCheckConfig(3),
        failover_method: "promote",
        wd_store: "etcd",
        wd_etcd_endpoints: etcd.endpoints,
        wd_etcd_lease: 9,
      },
    });
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      const { id: leader } = await cluster.untilAgreed();
      const others = [0, 1, 2].filter((id) => id !== leader).map((id) => cluster.pgpool(id));
      await pcp(cluster.pgpool(leader), "detach_node", "1");
      await failed.kill();
      for (const pgpool of others) await untilStatuses(pgpool, "up down down");
      await cluster.pgpool(leader).stop();
      expect(await rejoin(failed.dataDir, [failed, detached, primary])).toMatchObject({
        code: 0,
        stderr: "",
      });
      await failed.start();
      for (const pgpool of others) await untilStatuses(pgpool, "up down up", 40_000);
    });
  },
  120_000,
);

rejoinTest(
  "recovery targets and trigger files are disabled in every configuration file",
  async () => {
    await using scope = new Scope();
    const old = await Postgres.create(scope, { hba, settings: { wal_log_hints: "on" } });
    const next = await old.createStandby({ wal_log_hints: "on" });
    await old.sql("ALTER SYSTEM SET recovery_target_time = '2020-01-01 00:00:00+00'");
    await old.sql("ALTER SYSTEM SET recovery_target_action = promote");
    const hasTriggerFile = Number(await old.value("SHOW server_version_num")) < 160_000;
    const inherited = hasTriggerFile ? "promote_trigger_file" : "recovery_target_time";
    await next.catchUpWith(old);
    await old.stop();
    appendFileSync(join(old.dataDir, "postgresql.conf"), `${inherited} = '2020-01-01'\n`);
    await next.sql("SELECT pg_promote()");
    await next.sql("CREATE TABLE after_promotion ()");
    const run = () => rejoin(old.dataDir, [next], "--application-name=old", "--discard-diverged");

    const optionsFile = join(old.dataDir, "postmaster.opts");
    const options = readFileSync(optionsFile, "utf8");
    writeFileSync(optionsFile, `${options.trimEnd()} "--recovery-target-time=2020-01-01"\n`);
    expect(await run()).toMatchObject(failure("command line sets recovery_target_time"));
    writeFileSync(optionsFile, options);

    expect(await run()).toMatchObject({ code: 0 });
    await old.start();
    await untilStreaming(next, "old");
    await old.catchUpWith(next);
    expect(await old.isInRecovery()).toBe(true);
    expect(await old.value(`SHOW ${inherited}`)).toBe("");
    expect(await old.value("SHOW recovery_target_time")).toBe("");
  },
);
