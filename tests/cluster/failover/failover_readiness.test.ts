/** Routine operations leave failover ready, or pgpool reports why it is not. */
import { expect } from "bun:test";
import { expectAllAcked, Load, withPgpool, withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  Postgres,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { rejoin } from "../harness/rejoin.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");

const config = { failover_method: "promote", recovery_user: superuser, synchronous_mode: "on" };
const deadlineMs = 60_000;

const run = ({ program, configPath }: Pgpool, ...command: readonly string[]) =>
  runCommand([program.path, ...command, "-f", configPath]);

const untilValue = (server: Postgres, sql: string, expected: string) =>
  eventually(
    () => server.value(sql).catch(() => undefined),
    (value) => value === expected,
    { deadlineMs, what: sql },
  );

test("synchronous standbys stay recorded while they reconnect, but not for long", () =>
  withTestCluster(
    2,
    { ...config, health_check_max_retries: 30, health_check_retry_delay: 1 },
    async ({ nodes, pgpool }) => {
      const [primary, first, second] = nodes as [Postgres, Postgres, Postgres];
      await primary.sql("CREATE TABLE acked (id int)");
      await pgpool.logged(/timeline 1: server1, server2/, deadlineMs);
      const recorded = () => pgpool.log().match(/(?<=synchronous standbys of .*: ).*/g) ?? [];
      const changes = recorded().length;
      const load = new Load(pgpool, 1);
      const untilCommits = () => load.untilAcked(load.acked.length + 10);
      try {
        await untilCommits();
        await primary.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
        await untilCommits();
        const writer = "FROM pg_stat_activity WHERE backend_type = 'walwriter'";
        const pid = await primary.value(`SELECT pid ${writer}`);
        process.kill(Number(pid), "SIGKILL");
        await untilValue(primary, `SELECT pid <> ${pid} ${writer}`, "t");
        await untilCommits();
        await primary.stop();
        await primary.start();
        await untilCommits();
        await pgpool.kill();
        await primary.stop("immediate");
        await primary.start();
        await pgpool.start();
        await untilCommits();
        // The restarted pgpool logs the record that it finds.
        expect(recorded().slice(changes)).toEqual(["server1, server2"]);

        await second.sql(
          `ALTER SYSTEM SET primary_conninfo = 'host=${primary.host} port=${primary.port} user=nobody application_name=server2'`,
        );
        await second.reload();
        await eventually(recorded, (lists) => lists.at(-1) === "server1", { deadlineMs });
        await untilCommits();
      } finally {
        await load.stop();
      }
      await first.catchUpWith(primary);
      await expectAllAcked(load, first);
    },
    // Only pgpool can make the standbys reconnect in time.
    { settings: { wal_retrieve_retry_interval: "10min" } },
  ));

test("a changed replication password is reported, and replaced once pgpool has it", async () => {
  await using scope = new Scope();
  const hba = [
    "host replication all 127.0.0.1/32 scram-sha-256",
    "host all all 127.0.0.1/32 trust",
  ];
  const primary = await Postgres.create(scope, { hba, settings: { wal_log_hints: "on" } });
  const alterRole = (options: string) => primary.sql(`ALTER ROLE ${superuser} ${options}`);
  const conninfo = (name: string) =>
    `host=127.0.0.1 port=${primary.port} user=${superuser} password=hunter1 application_name=${name}`;
  await alterRole("PASSWORD 'hunter1'");
  const standby = (name: string) =>
    primary.createStandby({ primary_conninfo: conninfo(name), log_statement: "all" });
  const [first, second] = [await standby("server1"), await standby("server2")];
  // As on a primary that was a standby before.
  primary.configure({ primary_conninfo: conninfo("server0") });
  const strict = { ...config, synchronous_mode: "strict" };
  await withPgpool(scope, [primary, first, second], strict, async ({ pgpool }) => {
    await pgpool.logged(/timeline 1: server1, server2/, deadlineMs);
    await second.setHba(hba.slice(1));
    await pgpool.logged(/node 1 cannot log in to node 2 for replication\n.*pg_hba/, deadlineMs);
    await second.setHba(hba);
    await pgpool.logged(/resolved: node 1 cannot log in to node 2/, deadlineMs);

    await alterRole("PASSWORD 'hunter2'");
    const rejected = /node 2 cannot log in to node 0 for replication.*\n?.*password authentication/;
    await pgpool.logged(rejected, deadlineMs);
    const doctor = await run(pgpool, "doctor");
    expect(doctor).toMatchObject({ code: 1, stdout: expect.stringMatching(rejected) });
    expect(first.log()).not.toContain("hunter");
    pgpool.reload({ recovery_password: "hunter2" });
    await pgpool.logged(/resolved: node 2 cannot log in to node 0/, deadlineMs);

    // This time the primary stops before pgpool has the password.
    await alterRole("PASSWORD 'secret'");
    await primary.stop();
    await pgpool.logged(/node 1 is promoted/, deadlineMs);
    pgpool.reload({ recovery_password: "secret" });
    await pgpool.logged(/timeline 2: server2/, deadlineMs);
    await pgpool.sql("CREATE TABLE committed ()");
    expect(await rejoin(primary.dataDir, [first])).toMatchObject({ code: 0 });
    expect(pgpool.log() + doctor.stdout).not.toMatch(/hunter|secret/);
  });
});

test("paused replay is reported with its cause, with any failover method", async () => {
  await using scope = new Scope();
  const primary = await Postgres.create(scope);
  const standby = await primary.createStandby();
  const external = { failover_method: "external", health_check_max_retries: 30 };
  await withPgpool(scope, [primary, standby], external, async ({ pgpool }) => {
    await standby.sql("SELECT pg_wal_replay_pause()");
    await pgpool.logged(/WAL replay is paused on node 1: pg_wal_replay_pause/, deadlineMs);
    await standby.sql("SELECT pg_wal_replay_resume()");
    await pgpool.logged(/resolved: WAL replay is paused on node 1/, deadlineMs);

    await primary.sql("ALTER SYSTEM SET max_prepared_transactions = 7");
    await primary.stop();
    await primary.start();
    await standby.reload();
    const cause =
      "paused on node 1: max_prepared_transactions = \\d is lower than 7 on the primary";
    const reported = expect.stringMatching(cause);
    await pgpool.logged(new RegExp(cause), deadlineMs);
    expect(await run(pgpool, "doctor")).toMatchObject({ code: 1, stdout: reported });
    expect(await run(pgpool, "check", "--connect")).toMatchObject({ code: 0, stdout: reported });
    expect(await pgpool.pcp(["status"])).toMatchObject({ stdout: reported });
  });
});
