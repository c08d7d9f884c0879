/**
 * Extended protocol routing that the single-statement cases do not cover, checked against server
 * logs. Each case is pipelined, and responses must arrive in order.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, everyPostgres, gatherResult, Scope } from "../harness/harness.ts";
import * as messages from "../harness/messages.ts";
import { RoutingFixture } from "../harness/routing_fixture.ts";

type Step = { readonly bytes: Buffer; readonly sql?: string; readonly ready?: true };

const parse = (name: string, sql: string): Step => ({ sql, bytes: messages.parse(name, sql) });
const bind = (portal: string, name: string): Step => ({
  bytes: messages.bind(name, [], { portal }),
});
const execute = (portal: string, rowsMax = 0): Step => ({
  bytes: messages.execute(portal, rowsMax),
});
const sync: Step = { bytes: messages.sync, ready: true };
/** Without a name, and without a Sync. */
const run = (sql: string): Step[] => [parse("", sql), bind("", ""), execute("")];
const alone = (sql: string): Step[] => [...run(sql), sync];
const list = "SELECT name FROM pg_prepared_statements";
const series = "SELECT generate_series(1, 5)";

const rows: readonly {
  readonly title: string;
  readonly steps: readonly Step[];
  readonly primary: readonly string[];
  readonly standby: readonly string[];
  readonly tags: string;
}[] = [
  {
    title: "a transaction with one Sync: what is read after the write is read on the primary",
    steps: [...run("BEGIN"), ...run("DELETE FROM t2"), ...run("TABLE t1"), ...run("COMMIT"), sync],
    primary: ["BEGIN", "DELETE FROM t2", "TABLE t1", "COMMIT"],
    standby: [],
    tags: "BEGIN, DELETE, SELECT, COMMIT",
  },
  {
    title: "reads and writes behind one Sync: only what follows the write is tied to the primary",
    steps: [...run("SELECT 1"), ...run("DELETE FROM t2"), ...run("SELECT 2"), sync],
    primary: ["DELETE FROM t2", "SELECT 2"],
    standby: ["SELECT 1"],
    tags: "SELECT, DELETE, SELECT",
  },
  {
    title: "reads and writes with a Sync each go where they belong, in whatever order",
    steps: [...alone("SELECT 1"), ...alone("DELETE FROM t2"), ...alone("SELECT 2")],
    primary: ["DELETE FROM t2"],
    standby: ["SELECT 1", "SELECT 2"],
    tags: "SELECT, DELETE, SELECT",
  },
  {
    title:
      "a statement with a name is read on the primary after a write, and on the standby again later",
    steps: [
      ...[parse("s", "TABLE t1"), bind("", "s"), execute(""), sync],
      ...[...alone("BEGIN"), ...alone("DELETE FROM t2")],
      ...[bind("", "s"), execute(""), sync],
      ...alone("COMMIT"),
      ...[bind("", "s"), execute(""), sync],
    ],
    primary: ["BEGIN", "DELETE FROM t2", "TABLE t1", "COMMIT"],
    standby: ["TABLE t1", "TABLE t1"],
    tags: "SELECT, BEGIN, DELETE, SELECT, COMMIT, SELECT",
  },
  {
    title: "a portal is fetched from in pieces where it was opened",
    steps: [parse("", series), bind("", ""), execute("", 2), execute("", 2), execute("", 2), sync],
    primary: [],
    standby: [series, series, series],
    tags: "suspended, suspended, SELECT",
  },
  {
    title: "a portal that outlives its Sync uses the primary if its block can write",
    steps: [
      ...alone("BEGIN"),
      ...[parse("s", series), bind("p", "s"), execute("p", 2), sync],
      ...[execute("p", 2), sync],
      ...alone("DELETE FROM t2"),
      ...[execute("p", 2), sync],
      ...alone("COMMIT"),
    ],
    primary: ["BEGIN", series, series, "DELETE FROM t2", series, "COMMIT"],
    standby: [],
    tags: "BEGIN, suspended, suspended, DELETE, SELECT, COMMIT",
  },
  {
    title: "prepared statements are listed where a Parse has made the latest",
    steps: [
      ...[parse("s", "TABLE t1"), bind("", "s"), execute(""), sync],
      ...alone(list),
      ...[parse("w", "DELETE FROM t2"), sync],
      ...alone(list),
    ],
    primary: [list],
    standby: ["TABLE t1", list],
    tags: "SELECT, SELECT, SELECT",
  },
  {
    title: "a setting whose name is made at run time is the primary's",
    steps: [...alone("SELECT current_setting('transaction_' || 'read_only')")],
    primary: ["SELECT current_setting('transaction_' || 'read_only')"],
    standby: [],
    tags: "SELECT",
  },
  {
    title: "an error on the primary ends its segment alone",
    steps: [...run("DROP TABLE nosuch"), ...run("SELECT 1"), sync, ...alone("SELECT 2")],
    primary: ["DROP TABLE nosuch"],
    standby: ["SELECT 2"],
    tags: "error, SELECT",
  },
];

let scope: Scope;
let fixture: RoutingFixture;

beforeAll(async () => {
  scope = new Scope();
  const [install] = await everyPostgres();
  if (install === undefined) throw new Error("PostgreSQL is not installed");
  fixture = await RoutingFixture.streaming(scope, install);
  await fixture.configure({ mode: "streaming_replication", settings: {}, cases: [] });
}, 300_000);
afterAll(() => scope.close());

test.each(rows.map((row) => [row.title, row] as const))("%s", async (_, row) => {
  const { executed, tags } = await fixture.sendAll(
    row.steps.map(({ bytes }) => bytes),
    row.steps.filter(({ ready }) => ready).length,
    row.steps.flatMap(({ sql }) => sql ?? []),
  );
  expect({ executed, tags }).toEqual({ executed: [row.primary, row.standby, []], tags: row.tags });
});

const login = { user: "postgres", database: "test" };

test("internal responses in a multi-statement query keep their order and fail with it", async () => {
  const client = await fixture.pgpool.loginAllNodes(login, 20_000);
  const all =
    "SELECT 1; SHOW pool_version; PGPOOL SET log_statement = off; PGPOOL SHOW num_init_children";
  const { tags, rows, errors } = await client.query(`${all}; SELECT 2`);
  expect({ tags, errors }).toEqual({
    tags: ["SELECT 1", "SELECT 1", "SET", "SELECT 1", "SELECT 1"],
    errors: [],
  });
  expect(rows[1]?.[0]).toMatch(/^\d+\.\d+/);
  expect(rows.toSpliced(1, 1)).toEqual([["1"], ["1"], ["2"]]);

  const failed = await client.query("CREATE TABLE undone(); PGPOOL SHOW nosuch; SELECT 1");
  expect(failed.tags).toEqual(["CREATE TABLE"]);
  expect(failed.errors.map(({ C, M }) => [C, M])).toEqual([
    ["XX000", 'config variable "nosuch" not found'],
  ]);
  expect((await client.query("SELECT to_regclass('undone')")).rows).toEqual([[null]]);
  await client.terminate();
});

test("a statement with other columns than it was described with is rejected on another node", async () => {
  const client = await fixture.pgpool.loginAllNodes(login, 20_000);
  await client.query("CREATE TABLE altered AS SELECT 1 AS id, 2 AS v");
  const use = async (): Promise<string[]> => {
    client.send(messages.bind("s"), messages.execute(), messages.sync);
    const { rows, errors } = gatherResult(await client.until("Z"));
    return [...rows.map((row) => row.join()), ...errors.map(({ C, M }) => `${C} ${M}`)];
  };
  await eventually(
    async () => (await client.query("TABLE altered")).errors.length,
    (errors) => errors === 0,
    { what: "the table on the standby" },
  );
  client.send(messages.parse("s", "SELECT * FROM altered"), messages.sync);
  await client.until("Z");
  expect(await use()).toEqual(["1,2"]);
  await client.query("BEGIN");
  await client.query("ALTER TABLE altered ALTER v TYPE text USING 'text'");
  expect(await use()).toEqual(["0A000 cached plan must not change result type"]);
  await client.query("ROLLBACK");
  await client.query("BEGIN");
  await client.query("UPDATE altered SET v = 3");
  expect(await use()).toEqual(["1,3"]);
  await client.query("ROLLBACK");
  await client.query("DROP TABLE altered");
  await client.terminate();
});
