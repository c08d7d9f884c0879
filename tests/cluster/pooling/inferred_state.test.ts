/** Session pooling: state that stored code creates, and state that survives a reset. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { defaultChecks, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

const code = (name: string, body: string, result = "int") =>
  `CREATE FUNCTION ${name}() RETURNS ${result} LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN NULL; END$$`;
const trigger = (table: string, body: string, event = "INSERT") =>
  `CREATE TABLE ${table} (id int); ${code(`on_${table}`, body, "trigger")};
  CREATE TRIGGER t AFTER ${event} ON ${table} EXECUTE FUNCTION on_${table}()`;

const TUNE = "SET work_mem = '7MB'";
const SCHEMA = [
  "CREATE TABLE plain AS SELECT 'permanent' AS origin",
  trigger("tuning", TUNE, "INSERT OR TRUNCATE"),
  trigger("hiding", "CREATE TEMP TABLE IF NOT EXISTS plain AS SELECT 'temporary' AS origin"),
  trigger("scratch", "CREATE TEMP TABLE work () ON COMMIT DROP"),
  trigger("signing", "PERFORM set_config('app.author', 'ann', true)"),
  trigger("locking", "PERFORM pg_advisory_lock(2)"),
  "CREATE VIEW tuner AS SELECT set_config('work_mem', '7MB', false)",
  "CREATE VIEW guarded AS SELECT nullif(current_setting('app.tenant', true), '')",
  code("fires", "INSERT INTO tuning VALUES (1)"),
  code("locks", "PERFORM pg_advisory_lock(1)"),
  code("locks_briefly", "PERFORM pg_advisory_xact_lock(3)"),
  code("listens", "LISTEN news"),
  code("seeds", "PERFORM setseed(0.5)"),
  "CREATE SCHEMA a; CREATE TABLE a.items AS SELECT 15::numeric(9, 0) AS price",
  "CREATE SCHEMA b; CREATE TABLE b.items AS SELECT 15.4::numeric(9, 1) AS price",
  `SET check_function_bodies = off;
  CREATE FUNCTION price() RETURNS numeric LANGUAGE plpgsql
    AS $$DECLARE found items.price%TYPE; BEGIN SELECT price INTO found FROM items; RETURN found; END$$`,
].join(";");
const READ = "SELECT current_setting('work_mem'), origin FROM plain";
const PORT = "SELECT inet_server_port() FROM plain";
const login = { user: "postgres", database: "test" };

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;

/** Reads go to the last server. */
async function start(own: Scope, nodes: readonly Postgres[], slots: number) {
  const backends = nodes.map(({ host, port }, id) => ({
    host,
    port,
    weight: id === nodes.length - 1 ? 1 : 0,
  }));
  const config = { ...defaultChecks, num_init_children: slots, failover_on_backend_error: false };
  const started = await Pgpool.create(own, { backends, config });
  await started.untilServing();
  return started;
}

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(SCHEMA);
  standby = await primary.createStandby();
  // With one slot, a client starts only when the connections of the last are pooled or closed.
  pgpool = await start(scope, [primary, standby], 1);
}, 300_000);
afterAll(() => scope.close());

/** The rows or SQLSTATE of the last statement. */
async function outcomeOf(client: RawClient, statements: readonly string[]) {
  let outcome: unknown;
  for (const sql of statements) {
    const { errors, rows } = await client.query(sql);
    outcome = errors[0]?.C ?? rows;
  }
  return outcome;
}

const pooled = async (...statements: string[]) =>
  (await pgpool.loginAllNodes(login)).during((client) => outcomeOf(client, statements));
const direct = (...statements: string[]) =>
  RawClient.session({ host: primary.host, port: primary.port }, login, (client) =>
    outcomeOf(client, statements),
  );

describe("a read sees what a trigger or view has made", () => {
  test.each([
    // The first case runs before pgpool has read the catalogs.
    [["INSERT INTO tuning VALUES (1)"]],
    [[READ, "INSERT INTO tuning VALUES (1)"]],
    [[READ, "BEGIN", "INSERT INTO tuning VALUES (1)", "COMMIT"]],
    [[READ, "INSERT INTO tuning VALUES (1)", "DISCARD ALL", READ, "INSERT INTO tuning VALUES (1)"]],
    [[READ, "PREPARE p AS INSERT INTO tuning VALUES (1)", "EXECUTE p"]],
    [[READ, "TRUNCATE tuning"]],
    [[READ, "SELECT fires()"]],
    [[READ, "TABLE tuner"]],
    [[READ, "INSERT INTO hiding VALUES (1)"]],
  ])("after %j", async (statements) => {
    const expected = await direct(...statements, READ);
    expect(expected).not.toEqual(await direct(READ));
    for (const _ of [1, 2]) expect(await pooled(...statements, READ)).toEqual(expected);
  });

  test("if the trigger is new", async () => {
    const statements = [READ, trigger("fresh", TUNE), "INSERT INTO fresh VALUES (1)", READ];
    expect(await pooled(...statements)).toEqual([["7MB", "permanent"]]);
    await standby.catchUpWith(primary);
  });

  test.each([
    "DELETE FROM tuning",
    "INSERT INTO scratch VALUES (1)",
    "INSERT INTO signing VALUES (1)",
    "SELECT locks()",
  ])("and still uses the standby after %s", async (sql) => {
    expect(await pooled(READ, sql, PORT)).toEqual([[String(standby.port)]]);
  });
});

describe("the next client", () => {
  const author = "SELECT current_setting('app.author', true)";
  const processId = async (...statements: string[]) => {
    const client = await RawClient.connect(pgpool.tcp, 20_000);
    const { key } = await client.login(login);
    await client.during(() => outcomeOf(client, [READ, ...statements]));
    return key?.pid;
  };

  test.each([
    [["SET app.author = 'ann'"], [author]],
    [["BEGIN", "SELECT set_config('app.author', 'ann', true)", "ROLLBACK"], [author]],
    [["DO $$BEGIN PERFORM set_config('app.author', 'ann', true); END$$"], [author]],
    [["INSERT INTO signing VALUES (1)"], [author]],
    [["LOAD 'auto_explain'"], ["SHOW auto_explain.log_analyze"]],
    [
      ["SET search_path = a, public", "SELECT price()"],
      ["SET search_path = b, public", "SELECT price()"],
    ],
  ])("does not see the effect of %j", async (first, second) => {
    // In a block, the reads run on the primary too.
    const next = ["BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT txid_current()", ...second];
    await pooled(READ, ...first);
    expect(await pooled(...next)).toEqual(await direct(...next));
  });

  test.each(["SELECT setseed(0.5)", "SET seed = 0.5", "SELECT seeds()"])(
    "gets another connection after %s",
    async (sql) => {
      expect(await processId(sql)).not.toBe(await processId());
    },
  );

  test.each([
    "SET app.tenant = '1'",
    "SET hnsw.ef_search = 100",
    "SET search_path = a",
    "INSERT INTO tuning VALUES (1)",
    "SELECT locks()",
    "DISCARD ALL",
  ])("reuses the connection after %s", async (sql) => {
    const before = await processId(sql);
    expect(before).toBeDefined();
    expect(await processId()).toBe(before);
  });
});

test("a restart ends only the sessions that have state from stored code", async () => {
  await using own = new Scope();
  const single = await start(own, [primary], 10);
  const connect = async (sql: string) => {
    const client = await RawClient.login(single.tcp, login, 60_000);
    own.defer(() => client.destroy());
    for (const each of [READ, sql]) await client.rows(each);
    return client;
  };
  const stateful = [
    ...["SELECT locks()", "SELECT listens()", "INSERT INTO locking VALUES (1)"],
    ...["INSERT INTO tuning VALUES (1)", "INSERT INTO hiding VALUES (1)"],
  ];
  const stateless = ["SELECT locks_briefly()", "INSERT INTO scratch VALUES (1)"];
  const clients = new Map<string, RawClient>();
  for (const sql of [...stateful, ...stateless]) clients.set(sql, await connect(sql));
  await primary.stop();
  await primary.start();
  const survivors: string[] = [];
  for (const [sql, client] of clients)
    if (await client.rows(READ).catch(() => undefined)) survivors.push(sql);
  expect(survivors).toEqual(stateless);
});
