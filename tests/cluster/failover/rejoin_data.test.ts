/** What `pgpool rejoin` keeps, what it takes from the server's configuration, and `--before-start`. */
import { expect } from "bun:test";
import { existsSync, readdirSync, readFileSync, realpathSync, statSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  mustRun,
  Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { failure, hba, rejoin, untilStreaming } from "../harness/rejoin.ts";

const rejoinTest = await testNeeding("postgres (system)", "dist/pgpool");

const shell = (scope: Scope, { dataDir }: Postgres, script: string) =>
  mustRun(["sh", "-ec", script], { owner: scope.owner, cwd: dataDir });

const rowsOf = (server: Postgres) =>
  server.value("SELECT string_agg(v::text, ',' ORDER BY v) FROM t");

/** Makes the primary remove the WAL that it has written so far. */
async function recycleWal(primary: Postgres): Promise<void> {
  const segment = await primary.value("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
  await eventually(
    async () => {
      await primary.sql("SELECT txid_current(), pg_switch_wal()");
      await primary.sql("CHECKPOINT");
      return existsSync(join(primary.dataDir, "pg_wal", segment ?? ""));
    },
    (exists) => !exists,
    { deadlineMs: 30_000, what: "the WAL to be removed" },
  );
}

rejoinTest(
  "a standby uses its archive and password file, and a full copy keeps its own files and locations",
  async () => {
    await using scope = new Scope();
    const archive = scope.makeDir("archive");
    scope.chownToOwner(archive);
    const primary = await Postgres.create(scope, {
      smallWalSegments: true,
      hba: ["host replication repl 127.0.0.1/32 scram-sha-256", ...hba],
      settings: { wal_keep_size: 0, archive_mode: "on", archive_command: `cp %p ${archive}/%f` },
    });
    await primary.sql("CREATE ROLE repl LOGIN REPLICATION PASSWORD 'pw'; CREATE TABLE t (v int)");
    const standby = await primary.createStandby({
      restore_command: `cp ${archive}/%f %p`,
      primary_conninfo: `host=127.0.0.1 port=${primary.port} user=repl passfile=${scope.dir}/pgpass application_name=one`,
    });
    await shell(scope, standby, "umask 077; echo '*:*:replication:repl:pw' > ../pgpass");
    await standby.stop();
    await primary.sql("INSERT INTO t VALUES (1)");
    await recycleWal(primary);
    const inode = () => statSync(join(standby.dataDir, "PG_VERSION")).ino;
    const before = inode();
    expect(await rejoin(standby.dataDir, [primary])).toMatchObject({ code: 0, stderr: "" });
    expect(inode()).toBe(before);
    await standby.start();
    await untilStreaming(primary, "one");
    await standby.catchUpWith(primary);
    expect(await rowsOf(standby)).toBe("1");

    await standby.stop();
    await primary.sql("INSERT INTO t VALUES (2)");
    await recycleWal(primary);
    await shell(
      scope,
      standby,
      `rm ${archive}/*; mv pg_wal ../volume; ln -s ${scope.dir}/volume pg_wal
       mkdir -m 0 pg_wal/lost+found; mkdir pg_dumps; echo own | tee pg_dumps/last pg_wal/notes`,
    );
    expect(await rejoin(standby.dataDir, [primary])).toMatchObject(failure("A full copy must"));
    expect(inode()).toBe(before);
    expect(await rejoin(standby.dataDir, [primary], "--discard-diverged")).toMatchObject({
      code: 0,
    });
    expect(realpathSync(join(standby.dataDir, "pg_wal"))).toBe(join(scope.dir, "volume"));
    await shell(
      scope,
      standby,
      "rmdir pg_wal/lost+found; test -s pg_dumps/last -a -s pg_wal/notes",
    );
    await standby.start();
    await untilStreaming(primary, "one");
    expect(await rowsOf(standby)).toBe("1,2");
  },
  120_000,
);

rejoinTest(
  "a tablespace inside the data directory is copied, and the primary's is never modified",
  async () => {
    await using scope = new Scope();
    const old = await Postgres.create(scope, { hba, settings: { wal_log_hints: "on" } });
    await shell(scope, old, "mkdir space");
    const next = await old.createStandby({ wal_log_hints: "on" });
    await next.stop();
    await old.sql(`CREATE TABLESPACE space LOCATION '${old.dataDir}/space'`);
    await old.sql("CREATE TABLE t (v int) TABLESPACE space; INSERT INTO t VALUES (1)");
    await old.stop();
    const link = (server: Postgres, owner: Postgres) =>
      shell(scope, server, `ln -sfn ${owner.dataDir}/space pg_tblspc/*`);
    // A cold copy gives the standby the layout that it would have on its own host.
    await shell(
      scope,
      next,
      `rm -r base global space pg_wal; cd ${old.dataDir}; cp -a base global space pg_wal pg_xact pg_tblspc ${next.dataDir}`,
    );
    await link(next, next);
    await old.start();
    await next.start();
    await next.catchUpWith(old);
    await next.promote();
    await old.sql("INSERT INTO t VALUES (666)");
    await old.stop();

    await link(old, next);
    expect(await rejoin(old.dataDir, [next], "--discard-diverged")).toMatchObject(
      failure("is in use by the server"),
    );
    await link(old, old);
    expect(
      await rejoin(old.dataDir, [next], "--discard-diverged", "--application-name=zero"),
    ).toMatchObject({ code: 0 });
    await old.start();
    await untilStreaming(next, "zero");
    expect([await rowsOf(old), await rowsOf(next)]).toEqual(["1", "1"]);
    expect(readdirSync(join(old.dataDir, "space"))).toHaveLength(1);
  },
  120_000,
);

rejoinTest(
  "--before-start permits a restart of the site, and starts an old primary only as a standby",
  async () => {
    await using scope = new Scope();
    const archive = scope.makeDir("archive");
    const settings = { wal_log_hints: "on", wal_level: "logical" };
    const old = await Postgres.create(scope, { hba, smallWalSegments: true, settings });
    const next = await old.createStandby(settings);
    const beforeStart = (server: Postgres, ...options: string[]) =>
      rejoin(server.dataDir, [old, next], "--before-start", "-t1", ...options);
    const config = () =>
      [old, next].map(({ dataDir }) => readFileSync(join(dataDir, "postgresql.auto.conf"), "utf8"));
    const before = config();
    await old.stop();
    await next.stop();
    expect(await beforeStart(old)).toMatchObject(failure("must not start"));
    expect(await beforeStart(next)).toMatchObject({ code: 0 });
    await next.start();
    expect(await beforeStart(old)).toMatchObject({ code: 0 });
    expect(config()).toEqual(before);
    old.configure({
      ...settings,
      archive_mode: "on",
      archive_command: `test -e ${archive}/../open && cp %p ${archive}/%f`,
    });
    scope.chownToOwner(archive);
    await old.start();
    expect(await old.isInRecovery()).toBe(false);

    await old.sql("CREATE UNLOGGED TABLE cache AS SELECT 1");
    await old.sql("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')");
    const segment = await old.value("SELECT pg_walfile_name(pg_switch_wal())");
    await old.sql("CREATE TABLE t (v int)");
    await next.catchUpWith(old);
    await next.promote();
    await old.sql("INSERT INTO t VALUES (666)");
    await old.stop();
    const refusal = await beforeStart(old);
    expect(refusal.code).toBe(1);
    expect(refusal.stderr).toMatch(/1 committed transaction .* 1 unlogged relation.* lacks: cdc/);

    await shell(
      scope,
      old,
      "touch ../open; mkdir pg_dumps; echo own | tee pg_dumps/last pg_wal/notes base/notes",
    );
    await shell(scope, next, "touch next.key");
    expect(await beforeStart(old, "--discard-diverged", "--application-name=zero")).toMatchObject({
      code: 0,
      stderr: expect.not.stringContaining("full copy"),
    });
    await shell(
      scope,
      old,
      "test -s pg_dumps/last -a -s pg_wal/notes -a -s base/notes -a ! -e next.key",
    );
    expect(readdirSync(archive)).toContain(String(segment));
    await old.start();
    await untilStreaming(next, "zero");
    expect(await rowsOf(old)).toBeNull();
  },
  120_000,
);

rejoinTest(
  "--before-start ignores a fenced witness, rejects a wrong -D, and rewinds unreplayed WAL",
  async () => {
    await using scope = new Scope();
    const settings = { wal_log_hints: "on" };
    const old = await Postgres.create(scope, { hba, smallWalSegments: true, settings });
    await old.sql("CREATE TABLE t (v int)");
    const next = await old.createStandby(settings);
    const paused = await old.createStandby(settings);
    const beforeStart = (directory: string, ...options: string[]) =>
      rejoin(directory, [old, next, paused], "--before-start", "-t1", ...options);
    await next.catchUpWith(old);
    await paused.catchUpWith(old);
    await paused.sql("SELECT pg_wal_replay_pause()");
    await old.sql("INSERT INTO t VALUES (1)");
    await next.catchUpWith(old);
    await next.stop();
    await old.sql("INSERT INTO t VALUES (666)");
    await old.stop();
    // The witness started just before the stop, so one slow reply can make it seem restarted.
    expect(await beforeStart(old.dataDir, "-t60")).toMatchObject({ code: 0 });
    await paused.sql(
      `ALTER SYSTEM SET primary_conninfo = 'host=/pgpool_fenced/node0 port=${old.port} user=${superuser}'`,
    );
    await paused.sql("SELECT pg_reload_conf()");
    await eventually(
      () => paused.value("SHOW primary_conninfo"),
      (value) => String(value).includes("fenced"),
      { what: "the reload" },
    );
    expect(await beforeStart(old.dataDir)).toMatchObject(failure("too few standbys"));

    await paused.stop();
    await next.start();
    await next.promote();
    await next.sql("INSERT INTO t VALUES (2)");
    await shell(scope, old, `mkdir ../typo; echo "data_directory = '$PWD'" > ../external.conf`);
    expect(
      await beforeStart(join(scope.dir, "typo"), `--config-file=${scope.dir}/external.conf`),
    ).toMatchObject(failure("names another data_directory"));

    expect(
      await beforeStart(paused.dataDir, "--discard-diverged", "--application-name=two"),
    ).toMatchObject({
      code: 0,
      stderr: expect.not.stringContaining("full copy"),
    });
    await paused.start();
    await untilStreaming(next, "two");
    await paused.catchUpWith(next);
    expect(await rowsOf(paused)).toBe("1,2");
  },
  120_000,
);

rejoinTest(
  "a restored primary that has overwritten its standby's WAL does not follow",
  async () => {
    await using scope = new Scope();
    const old = await Postgres.create(scope, { hba });
    await old.sql("CREATE TABLE t (v int)");
    const next = await old.createStandby();
    await next.sql("ALTER SYSTEM SET wal_retrieve_retry_interval = 100");
    await next.reload();
    await old.stop();
    await shell(scope, old, "cp -a . ../cold");
    await old.start();
    await old.sql("CREATE TABLE wide AS SELECT generate_series(1, 3000)");
    await next.catchUpWith(old);
    await old.kill();
    await shell(scope, old, "rm -r ./*; cp -a ../cold/. .");
    await old.start();
    await old.sql("INSERT INTO t VALUES (9)");
    // Streaming restarts at the beginning of the segment.
    const isSent = "SELECT FROM pg_stat_replication WHERE write_lsn >= pg_current_wal_lsn()";
    await eventually(
      () => old.sql(isSent),
      (rows) => rows.length > 0,
    );
    await old.kill();
    await next.promote();
    const result = await rejoin(old.dataDir, [next], "--application-name", "old");
    expect(result).toMatchObject(failure("restored to an earlier state"));
  },
);

rejoinTest(
  "an earlier copy of an old primary follows, unless it has written WAL of its own",
  async () => {
    await using scope = new Scope();
    const archive = scope.makeDir("archive");
    scope.chownToOwner(archive);
    const old = await Postgres.create(scope, {
      smallWalSegments: true,
      hba,
      settings: {
        archive_mode: "on",
        archive_command: `cp %p ${archive}/%f`,
        restore_command: `cp ${archive}/%f %p`,
      },
    });
    await old.sql("CREATE TABLE t (v int)");
    const next = await old.createStandby();
    await old.stop();
    await shell(scope, old, "cp -a . ../cold");
    await old.start();
    await old.sql(
      "INSERT INTO t VALUES (1); CREATE TABLE wide AS SELECT generate_series(1, 30000)",
    );
    await old.kill();
    await shell(scope, old, "cp -a . ../crashed");
    await old.start();
    await old.sql("INSERT INTO t VALUES (2); CREATE TABLE filler AS TABLE wide");
    await next.catchUpWith(old);
    await old.stop();
    await next.promote();
    const restore = (name: string) => shell(scope, old, `rm -r ./*; cp -a ../${name}/. .`);
    const rejoinOld = () => rejoin(old.dataDir, [next], "--application-name", "old");

    // Without a checkpoint, only the records after the shared one differ.
    await restore("cold");
    await old.start();
    await old.sql("INSERT INTO t VALUES (9)");
    await old.kill();
    expect(await rejoinOld()).toMatchObject(failure("restored to an earlier state"));

    await restore("crashed");
    expect(await rejoinOld()).toMatchObject({ code: 0, stderr: "" });

    await next.sql("ALTER SYSTEM SET wal_keep_size = 0");
    await next.reload();
    await recycleWal(next);
    await restore("cold");
    expect(await rejoinOld()).toMatchObject({ code: 0, stderr: "" });
    await old.start();
    await untilStreaming(next, "old");
    expect(await rowsOf(old)).toBe("1,2");
  },
  120_000,
);
