/** `pgpool move` between two single servers. The tests are the steps of one move, in order. */

import { afterAll, beforeAll, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "dist/pgpool");

const scope = new Scope();
let blue: Postgres;
let green: Postgres;
let pgpool: Pgpool;
/** Is never reloaded. */
let stale: Pgpool;

const BYPASS = "SET pgpool_move.bypass = on;";
const ODD = `"it's ""odd"""`;

beforeAll(async () => {
  const settings = { wal_level: "logical", wal_retrieve_retry_interval: "200ms" };
  [blue, green] = await Promise.all([
    Postgres.create(scope, { settings }),
    Postgres.create(scope, { settings }),
  ]);
  await blue.sql(`CREATE ROLE clerk LOGIN; ALTER DATABASE test SET work_mem = '7MB';
    CREATE TABLE events (id serial, month int, PRIMARY KEY (id, month)) PARTITION BY LIST (month);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES IN (1);
    CREATE TABLE ${ODD} (note text); ALTER TABLE ${ODD} REPLICA IDENTITY FULL;
    CREATE TABLE documents (id int PRIMARY KEY, body json); ALTER TABLE documents REPLICA IDENTITY FULL;
    INSERT INTO events (month) VALUES (1);
    CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM events;
    CREATE MATERIALIZED VIEW a_report AS TABLE totals`);
  const create = () =>
    Pgpool.create(scope, {
      backends: [blue],
      config: { pool_mode: "transaction" },
      pcpUsers: [pcpAdmin],
    });
  [pgpool, stale] = await Promise.all([create(), create()]);
  await Promise.all([pgpool.untilServing(), stale.untilServing()]);
  writeFileSync(join(pgpool.dir, "pcppass"), "*:*:*:secret\n", { mode: 0o600 });
}, 300_000);
afterAll(() => scope.close());

const urlOf = ({ host, port }: Postgres) => `postgres://${superuser}@${host}:${port}`;
const environment = () => ({ PGBIN: blue.install.bin, PCPPASSFILE: join(pgpool.dir, "pcppass") });
const argvOf = (args: readonly string[], [from, to] = [blue, green]): [string, ...string[]] => [
  pgpool.argv[0],
  ...["move", ...args, urlOf(from), urlOf(to)],
  ...["-h", pgpool.host, "-p", String(pgpool.pcpPort), "-U", "admin"],
];
const move = (args: string, direction?: [Postgres, Postgres]) =>
  runCommand(argvOf(args.split(" "), direction), { env: environment(), deadlineMs: 100_000 });

async function mustMove(args: string, direction?: [Postgres, Postgres]): Promise<void> {
  expect(await move(args, direction)).toMatchObject({ code: 0, stderr: "" });
}

async function refusalOf(args: string, direction?: [Postgres, Postgres]): Promise<string> {
  const { code, stderr } = await move(args, direction);
  expect(code).toBe(1);
  return stderr;
}

const INSERT = "INSERT INTO events (month) VALUES (1) RETURNING current_setting('port') AS port";
const expectWritesOn = async ({ port }: Postgres) =>
  expect(await pgpool.sql(INSERT)).toEqual([{ port: String(port) }]);
const countOn = (server: Postgres, rows: string) => server.value(`SELECT count(*) FROM ${rows}`);

test("a table that cannot be replicated is reported before anything changes", async () => {
  await blue.sql(`CREATE SCHEMA bad; SET search_path = bad; CREATE TABLE keyless (n int);
    CREATE UNLOGGED TABLE unlogged (n int PRIMARY KEY);
    CREATE TABLE nothing (n int PRIMARY KEY); ALTER TABLE nothing REPLICA IDENTITY NOTHING;
    CREATE TABLE deferred (n int PRIMARY KEY DEFERRABLE);
    CREATE TABLE dropped (n int PRIMARY KEY); CREATE UNIQUE INDEX i ON dropped (n);
    ALTER TABLE dropped REPLICA IDENTITY USING INDEX i; DROP INDEX i;
    CREATE TABLE generated (n int, m int GENERATED ALWAYS AS (n) STORED PRIMARY KEY);
    CREATE TABLE unequal (body json[]); ALTER TABLE unequal REPLICA IDENTITY FULL;
    SELECT lo_create(42); RESET search_path`);
  const report = await refusalOf("copy");
  for (const problem of [
    '"keyless" has no replica identity',
    '"unlogged" is unlogged',
    '"nothing" has REPLICA IDENTITY NOTHING',
    '"deferred" has a deferrable primary key',
    '"dropped" has a replica identity index that was dropped',
    '"generated" has a generated column',
    '"unequal" has REPLICA IDENTITY FULL and a column type without an equality operator',
    "large objects are not replicated",
    "found 8 problems",
  ])
    expect(report).toContain(problem);
  expect(await countOn(blue, "pg_namespace WHERE nspname = 'pgpool_move'")).toBe("0");
  await blue.sql("DROP SCHEMA bad CASCADE; SELECT lo_unlink(42)");
  expect(await refusalOf("copy", [green, blue])).toContain("has rows on the target");
  await mustMove("check");
});

test("a table or partition that is added after the copy works, but prevents the switch", async () => {
  await mustMove("copy");
  await expect(green.sql(INSERT)).rejects.toThrow("fenced");
  await blue.sql("CREATE TABLE later AS SELECT 1 AS n; UPDATE later SET n = 2; DROP TABLE later");
  const partition = "CREATE TABLE events_2 PARTITION OF events FOR VALUES IN (2)";
  await pgpool.sql(
    `${partition}; INSERT INTO events (month) SELECT 2 FROM generate_series(1, 100)`,
  );
  expect(await refusalOf("switch")).toContain('"events_2" does not exist on the target');
  await green.sql(`${BYPASS} CREATE TABLE events_2 (LIKE events INCLUDING ALL)`);
  expect(await refusalOf("switch")).toContain('"events_2" has other columns or another parent');
  await green.sql(`${BYPASS} DROP TABLE events_2; ${partition}`);
  expect(await refusalOf("switch")).toContain('"events_2" is not replicated');
  await mustMove("copy");
  expect(await countOn(green, "events_2")).toBe("100");
  expect(await refusalOf("switch")).toContain("still has the addresses of the source");
  await expectWritesOn(blue);
});

test("a timeout, Ctrl-C or a second run after SIGKILL returns the clients to the source", async () => {
  pgpool.writeFiles({ backend_port0: green.port });
  const direct = await RawClient.login(
    { host: blue.host, port: blue.port },
    { user: superuser, database: "test" },
  );
  scope.defer(() => direct.destroy());
  // The fence waits for this transaction. It writes later, since it would block CREATE TRIGGER.
  await direct.rows("BEGIN; LOCK pgpool_move.markers IN ROW EXCLUSIVE MODE");
  expect(await refusalOf("switch -t 3")).toMatch(/timed out while .*The switch was canceled/s);
  await expectWritesOn(blue);
  await direct.rows("INSERT INTO documents VALUES (1)");
  for (const signal of ["SIGINT", "SIGKILL"] as const) {
    const child = Bun.spawn(argvOf(["switch"]), {
      env: environment(),
      stdout: "ignore",
      stderr: "pipe",
    });
    scope.defer(() => child.kill("SIGKILL"));
    await eventually(
      async () => (await countOn(blue, "pg_proc WHERE prosrc ~ 'fenced by'")) === "2",
    );
    child.kill(signal);
    await child.exited;
    if (signal === "SIGKILL") break;
    expect(await child.stderr.text()).toMatch(/interrupted.*The switch was canceled/s);
    await expectWritesOn(blue);
  }
  await pgpool.pcp(["resume"]);
  expect(await refusalOf("finish")).toContain("no cluster that accepts writes");
  await direct.rows("COMMIT");
  pgpool.writeFiles({ backend_port0: blue.port });
  expect(await refusalOf("switch")).toContain("The switch was canceled");
  await expectWritesOn(blue);
});

test("after the switch the target has everything, and no pgpool can write to the source", async () => {
  const client = await RawClient.login(stale.tcp, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  await client.rows(INSERT);
  const count = await countOn(blue, "events");
  pgpool.writeFiles({ backend_port0: green.port });
  await mustMove("switch");
  expect(
    await pgpool.sql(`SELECT count(*), (TABLE a_report) AS report, current_setting('work_mem') AS work_mem,
      (SELECT count(*) FROM documents) AS documents, to_regrole('clerk') AS role FROM events`),
  ).toEqual([{ count, report: count, work_mem: "7MB", documents: "1", role: "clerk" }]);
  await expectWritesOn(green);
  for (const write of [
    INSERT,
    "DELETE FROM events_2",
    `TRUNCATE ${ODD}`,
    "CREATE TABLE other ()",
    `SET LOCAL session_replication_role = replica; ${INSERT}`,
  ]) {
    const { errors } = await client.query(`BEGIN READ WRITE; ${write}`);
    expect(errors).toMatchObject([{ C: "25006" }]);
    await client.rows("ROLLBACK");
  }
});

test("a switch that was killed after the reload is completed, and the way back loses nothing", async () => {
  await blue.sql(`${BYPASS} ALTER SUBSCRIPTION pgpool_move DISABLE`);
  await pgpool.sql(`TRUNCATE documents; INSERT INTO ${ODD} VALUES ('new')`);
  expect((await move("switch")).code).toBe(0);
  pgpool.writeFiles({ backend_port0: blue.port });
  await mustMove("switch", [green, blue]);
  expect([await countOn(blue, "documents"), await countOn(blue, ODD)]).toEqual(["0", "1"]);
  expect(await countOn(blue, "events")).toBe(await countOn(green, "events"));
  await expectWritesOn(blue);
});

test("finish leaves nothing on the cluster in use, even if the other is down", async () => {
  await green.stop("immediate");
  expect((await move("finish")).code).toBe(0);
  for (const rows of [
    "pg_replication_slots",
    "pg_publication",
    "pg_subscription",
    "pg_trigger",
    "pg_event_trigger",
  ])
    expect(await countOn(blue, rows)).toBe("0");
  await expectWritesOn(blue);
});
