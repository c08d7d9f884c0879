/** `pgpool move` between two single servers. The tests are the steps of one move, in order. */

import { afterAll, beforeAll, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  mustRun,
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
/** Subscribes to all tables of blue, and receives the restored dumps. */
let warehouse: Postgres;
let pgpool: Pgpool;
/** Is never reloaded. */
let stale: Pgpool;

const BYPASS = "SET pgpool_move.bypass = on;";
const ODD = `"it's ""odd"""`;

beforeAll(async () => {
  const settings = {
    wal_level: "logical",
    wal_retrieve_retry_interval: "200ms",
    max_logical_replication_workers: "6",
  };
  [blue, green, warehouse] = await Promise.all([
    Postgres.create(scope, { settings }),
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
  await warehouse.sql("CREATE ROLE clerk LOGIN CREATEDB; CREATE TABLE sales (id int PRIMARY KEY)");
  await blue.sql("CREATE DATABASE shop OWNER clerk");
  await blue.sql("CREATE DATABASE feed");
  await blue.sql("SET ROLE clerk; CREATE TABLE items (id serial PRIMARY KEY)", "shop");
  await blue.sql(
    "CREATE TABLE sales (id serial PRIMARY KEY); CREATE PUBLICATION everything FOR ALL TABLES",
    "feed",
  );
  await warehouse.sql(`CREATE SUBSCRIPTION everything
    CONNECTION 'host=${blue.host} port=${blue.port} user=${superuser} dbname=feed' PUBLICATION everything`);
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

let restores = 0;

/** The owner of a database can dump it, restore the dump and run a migration. */
async function expectOwnerUnaffected(server: Postgres): Promise<void> {
  const run = (program: string, { host, port }: Postgres, ...args: string[]) =>
    mustRun([join(blue.install.bin, program), "-h", host, "-p", `${port}`, "-U", "clerk", ...args]);
  const [file, copy] = [join(pgpool.dir, "shop.dump"), `restored_${++restores}`];
  await run("pg_dump", server, "-Fc", "-f", file, "shop");
  await warehouse.sql(`CREATE DATABASE ${copy} OWNER clerk`);
  await run("pg_restore", warehouse, "--exit-on-error", "-d", copy, file);
  await server.sql(
    `SET ROLE clerk; ALTER TABLE items DISABLE TRIGGER ALL; ALTER TABLE items ENABLE TRIGGER ALL;
    CREATE TABLE added (item int REFERENCES items); ALTER TABLE items ADD note text;
    ALTER TABLE items ALTER note TYPE varchar(9); ALTER TABLE items DROP note; DROP TABLE added`,
    "shop",
  );
}

async function connectTo({ host, port }: Postgres): Promise<RawClient> {
  const client = await RawClient.login({ host, port }, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  return client;
}

function startSwitch(...options: string[]) {
  const child = Bun.spawn(argvOf(["switch", ...options]), {
    env: environment(),
    stdout: "pipe",
    stderr: "pipe",
  });
  scope.defer(() => child.kill("SIGKILL"));
  let output = "";
  void (async () => {
    for await (const chunk of child.stdout) output += Buffer.from(chunk).toString();
  })();
  return { child, untilPrinted: (text: string) => eventually(() => output.includes(text)) };
}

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
  await mustMove("check");
});

test("exchanged URLs neither change the cluster in use nor advise it", async () => {
  await green.sql("CREATE TABLE documents (id int PRIMARY KEY)");
  for (const step of ["check", "copy", "switch", "copy --exclude-database test"]) {
    const report = await refusalOf(step, [green, blue]);
    expect(report).toContain('"shop": the target may be in use');
    expect(report.includes("has rows in table")).toBe(!step.includes("exclude"));
    expect(report).not.toMatch(/truncate|drop|alter|still use the source/i);
  }
  expect(await countOn(blue, "pg_subscription")).toBe("0");
  await green.sql("DROP TABLE documents");
});

test("a table or partition that is added after the copy works, but prevents the switch", async () => {
  await mustMove("copy");
  await expect(green.sql(INSERT)).rejects.toThrow("fenced");
  await expectOwnerUnaffected(blue);
  await blue.sql("CREATE TABLE later AS SELECT 1 AS n; UPDATE later SET n = 2; DROP TABLE later");
  const partition = "CREATE TABLE events_2 PARTITION OF events FOR VALUES IN (2)";
  await pgpool.sql(
    `${partition}; INSERT INTO events (month) SELECT 2 FROM generate_series(1, 100)`,
  );
  expect(await refusalOf("switch")).toContain('"events_2" does not exist on the target');
  await green.sql(`${BYPASS} CREATE TABLE events_2 (LIKE events INCLUDING ALL)`);
  expect(await refusalOf("switch")).toContain(
    '"events_2" differs in parent table (source: public.events; target: none)',
  );
  await green.sql(`${BYPASS} DROP TABLE events_2; ${partition}`);
  expect(await refusalOf("switch")).toContain('"events_2" is not replicated');
  await mustMove("copy");
  expect(await countOn(green, "events_2")).toBe("100");
  expect(await refusalOf("switch")).toContain("still has the addresses of the source");
  await expectWritesOn(blue);
});

test("a timeout names the blocking transaction, and warns of nothing else", async () => {
  pgpool.writeFiles({ backend_port0: green.port });
  const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  await client.rows("BEGIN; INSERT INTO documents VALUES (1)");
  expect(await refusalOf("switch -t 3")).toMatch(
    /timed out while .*process \d+ .* lock on public.documents in database "test".*was canceled/s,
  );
  await client.rows("COMMIT; BEGIN; SELECT txid_current()");
  const report = await refusalOf("switch -t 3");
  expect(report).toContain("timed out while pausing clients");
  expect(report).not.toContain("WARNING");
  await client.rows("COMMIT");
  await expectWritesOn(blue);
});

test("Ctrl-C or a second run after SIGKILL returns the clients to the source", async () => {
  // The creation of the reverse slot waits for this transaction, after the source is fenced.
  const direct = await connectTo(green);
  await direct.rows("BEGIN; SELECT txid_current()");
  for (const signal of ["SIGINT", "SIGKILL"] as const) {
    const { child, untilPrinted } = startSwitch();
    await untilPrinted("copying sequences");
    child.kill(signal);
    await child.exited;
    if (signal === "SIGKILL") break;
    expect(await child.stderr.text()).toMatch(/interrupted.*The switch was canceled/s);
    await expectWritesOn(blue);
    await expectOwnerUnaffected(blue);
  }
  await pgpool.pcp(["resume"]);
  await direct.rows("COMMIT");
  for (const server of [blue, green])
    await eventually(
      async () => (await countOn(server, "pg_locks WHERE locktype = 'advisory'")) === "0",
    );
  expect(await refusalOf("finish")).toContain("no cluster that accepts writes");
  pgpool.writeFiles({ backend_port0: blue.port });
  expect(await refusalOf("switch")).toContain("The switch was canceled");
  await expectWritesOn(blue);
});

test("another subscriber of all tables still receives changes", async () => {
  await blue.sql("INSERT INTO sales DEFAULT VALUES", "feed");
  await eventually(async () => (await countOn(warehouse, "sales")) === "1");
  await warehouse.sql("DROP SUBSCRIPTION everything");
});

test("after the switch the target has everything, and no pgpool can write to the source", async () => {
  const client = await RawClient.login(stale.tcp, { user: superuser, database: "test" });
  scope.defer(() => client.destroy());
  await client.rows(INSERT);
  const count = await countOn(blue, "events");
  pgpool.writeFiles({ backend_port0: green.port });
  // Neither a long write on the source nor a long read on the target cancels the switch.
  const [writer, reader] = [await connectTo(blue), await connectTo(green)];
  await writer.rows("BEGIN; INSERT INTO documents VALUES (2)");
  await reader.rows("BEGIN; TABLE events_2");
  const { child, untilPrinted } = startSwitch();
  await untilPrinted('lock on public.documents in database "test" on the source');
  await writer.rows("COMMIT");
  await untilPrinted('lock on public.events_2 in database "test" on the target');
  await reader.rows("COMMIT");
  expect([await child.exited, await child.stderr.text()]).toEqual([0, ""]);
  await expectOwnerUnaffected(green);
  expect(
    await pgpool.sql(`SELECT count(*), (TABLE a_report) AS report, current_setting('work_mem') AS work_mem,
      (SELECT count(*) FROM documents) AS documents, to_regrole('clerk') AS role FROM events`),
  ).toEqual([{ count, report: count, work_mem: "7MB", documents: "2", role: "clerk" }]);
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
  await expectOwnerUnaffected(blue);
});

test("a publication that was created again prevents the switch", async () => {
  await blue.sql(
    "DROP PUBLICATION pgpool_move; CREATE PUBLICATION pgpool_move FOR TABLE items",
    "shop",
  );
  expect(await refusalOf("switch")).toContain("publication pgpool_move was dropped or replaced");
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
