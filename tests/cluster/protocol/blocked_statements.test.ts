/** A blocked statement fails like a server error, in every mode and on every path. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import pg from "pg";
import postgres from "postgres";
import { fingerprintOf } from "../../../core/sql/syntax/fingerprint.ts";
import { rotatedRows } from "../../runs.ts";
import {
  bind,
  type ConfigValue,
  cString,
  describePortal,
  describeStatement,
  errorFields,
  eventually,
  execute,
  findPython,
  flush,
  frame,
  mustRun,
  ourBinary,
  Pgpool,
  Postgres,
  parse,
  RawClient,
  Scope,
  superuser,
  sync,
  type Target,
  testNeeding,
} from "../harness/harness.ts";

const psycopgTest = await testNeeding("psycopg");
const login = { user: superuser, database: "test" };

let shared: Scope;
let primary: Postgres;
let standby: Postgres;
let replica: Postgres;

beforeAll(async () => {
  shared = new Scope();
  [primary, replica] = await Promise.all([Postgres.create(shared), Postgres.create(shared)]);
  for (const server of [primary, replica])
    await server.sql(
      "CREATE TABLE log (n int); CREATE TABLE hot (n int PRIMARY KEY); INSERT INTO hot VALUES (1)",
    );
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => shared.close());

async function start(scope: Scope, backends: Postgres[], config: Record<string, ConfigValue>) {
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends,
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    files: {
      "pools.ini": `[databases]\ntest = dbname=test\nalone = host=127.0.0.1 port=${primary.port} dbname=test\n`,
    },
    config: { track_statements: "on", admin_users: superuser, ...config },
  });
  await pgpool.untilServing();
  const connect = async (database = "test", target: Target = pgpool.tcp) => {
    const client = await RawClient.login(target, { ...login, database });
    scope.defer(() => client.destroy());
    return client;
  };
  const admin = await connect("pgpool");
  const block = (sql: string, options = "") =>
    admin.rows(`BLOCK_STATEMENT ${idOf(sql)} ${options}`);
  const unblock = (sql: string) => admin.rows(`UNBLOCK_STATEMENT ${idOf(sql)}`);
  return { pgpool, connect, admin, block, unblock };
}

const idOf = (sql: string) => fingerprintOf(sql, true).id;
const query = (sql: string) => frame("Q", cString(sql));
const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);

/** Sends the messages in one write, and summarizes the responses. */
async function exchange(client: RawClient, messages: readonly Buffer[]): Promise<string> {
  client.send(Buffer.concat(messages));
  let summary = "";
  // A Query before the first Sync may be skipped, so such a step ends with Flush.
  const isSkipping = messages.at(-1) === flush;
  const types = messages.map((message) => String.fromCharCode(message[0] ?? 0));
  const count = types.filter((type) => type === "S" || (type === "Q" && !isSkipping)).length;
  for (let left = Math.max(count, 1); left > 0; left--) {
    for (const { type, body } of await client.until(count === 0 ? "E" : "Z")) {
      if (type === "E") summary += `E(${errorFields(body).C?.replace(/42501|42P01|22P02/, "*")})`;
      else if (type === "Z" || type === "C") summary += `${type}(${body.toString("latin1")})`;
      else summary += type;
    }
  }
  return summary;
}

const READ = "SELECT n FROM hot WHERE n = $1";
const WRITE = "UPDATE hot SET n = n WHERE n = $1";
const literal = (sql: string, value = 1) => sql.replace("$1", String(value));
const insert = "INSERT INTO log VALUES (1)";

/** Each scenario has steps, and each step is one write. `sql` fails at Parse, and `value` at Bind. */
function scenarios(valid: string, sql: string, value: string): Record<string, Buffer[][]> {
  const requests = {
    simple: [query(literal(sql))],
    unnamed: [parse("", sql), bind("", [1]), describePortal(), execute(), sync],
    named: [bind("before", [value]), execute(), sync],
    prepare: [
      frame("C", cString("Safter")),
      parse("after", valid),
      describeStatement("after"),
      bind("after", [value]),
      execute(),
      sync,
    ],
  };
  const [begin, commit, write] = [query("BEGIN"), query("COMMIT"), query(insert)];
  const all = Object.entries(requests).flatMap(([name, request]) =>
    Object.entries({
      alone: [request],
      "first in a block": [[begin], request, [write], [commit]],
      "after a write": [[begin], [write], request, [write], [commit]],
      "after a read": [[begin], [query("SELECT count(*) FROM hot")], request, [commit]],
      "after a savepoint": [
        ...[[begin], [write], [query("SAVEPOINT s")], request],
        ...[[query("ROLLBACK TO s")], [write], [commit]],
      ],
      "in a pipelined block": [[begin, write, ...request, write, commit]],
      "after a pipelined BEGIN": [[begin, ...request], [write], [commit]],
      "between requests": [[write, ...request, write]],
      "in an implicit transaction": [[run(insert), ...request], [sync]],
      "after BEGIN without Sync": [[run("BEGIN"), ...request], [write], [commit]],
      "after COMMIT without Sync": [[begin], [write], [run("COMMIT"), ...request], [write]],
      "after an error": [[run("SELECT 1/0"), ...request.filter((m) => m !== sync), flush], [sync]],
    }).map(([where, steps]) => [`${name} ${where}`, steps]),
  );
  return {
    ...Object.fromEntries(all),
    "skips to Sync": [[run(insert), parse("", sql), run(insert), run("COMMIT"), sync]],
    "responds to Flush": [
      [run(insert), bind("before", [value]), flush],
      [execute(), sync],
    ],
    "drops the unnamed statement": [
      [parse("", insert), sync],
      [parse("", sql), sync],
      [bind(""), execute(), sync],
    ],
  };
}

const transaction = { pool_mode: "transaction", auto_prepare: "on" };
const modes: Record<string, () => [Postgres[], Record<string, ConfigValue>, string?]> = {
  "session pooling": () => [[primary, standby], { backend_weight0: 0 }],
  "transaction pooling": () => [[primary, standby], { ...transaction, backend_weight0: 0 }],
  "a standalone server": () => [[replica], { ...transaction, pools_file: "pools.ini" }, "alone"],
  "the query cache": () => [[primary], { memory_cache_enabled: "on" }],
  "native replication": () => [
    [primary, replica],
    { backend_clustering_mode: "native_replication" },
  ],
  "snapshot isolation": () => [
    [primary, replica],
    { backend_clustering_mode: "snapshot_isolation" },
  ],
};

test.each(rotatedRows(Object.entries(modes)))(
  "a block acts like a server error with %s",
  async (_, mode) => {
    await using scope = new Scope();
    const [backends, config, database] = mode();
    const { connect, block, unblock } = await start(scope, backends, config);
    const written = () =>
      primary.value("WITH d AS (DELETE FROM log RETURNING 1) SELECT count(*) FROM d");
    for (const sql of [READ, WRITE]) {
      const [client, direct] = [
        await connect(database),
        await connect("test", { host: "127.0.0.1", port: primary.port }),
      ];
      for (const each of [client, direct]) await exchange(each, [parse("before", sql), sync]);
      const failing = scenarios(sql, sql.replace("hot", "missing"), "not a number");
      const blocked = scenarios(sql, sql, "1");
      const repeated = [
        (n: number) => [query(literal(sql, 1 + (n % 2)))],
        () => [parse("", sql), bind("", [1]), describePortal(), execute(), sync],
        () => [bind("before", [1]), execute(), sync],
      ];
      // Repeats take the fast path, an automatic prepared statement or the query cache.
      for (const request of repeated) {
        for (const begin of ["none", "alone", "pipelined"]) {
          const attempt = async (n: number) => {
            if (begin === "alone") await client.query("BEGIN");
            const first = begin === "pipelined" ? [query("BEGIN")] : [];
            const response = await exchange(client, [...first, ...request(n)]);
            if (begin !== "none") await client.query("COMMIT");
            return response;
          };
          for (let n = 0; n < 20; n++) expect(await attempt(n)).not.toContain("E(");
          await block(sql);
          for (let n = 0; n < 3; n++)
            expect(await attempt(n)).toEndWith(begin === "none" ? "E(*)Z(I)" : "E(*)Z(E)");
          await unblock(sql);
        }
      }
      await block(sql);
      for (const [name, steps] of Object.entries(blocked)) {
        const play = async (on: RawClient, all: readonly Buffer[][] = []) => {
          const responses = [];
          for (const step of all) responses.push(await exchange(on, step));
          return { name, responses, written: await written() };
        };
        const expected = await play(direct, failing[name]);
        expect(await play(client, steps)).toEqual(expected);
      }
      await unblock(sql);
    }
  },
  120_000,
);

test("a waiting statement is rejected at once, and a rejection needs no connection", async () => {
  await using scope = new Scope();
  const config = { ...transaction, default_pool_size: 1 };
  const { connect, admin, block } = await start(scope, [primary], config);
  const [holder, simple, named, inBlock, other] = (await Promise.all(
    [0, 1, 2, 3, 4].map(() => connect()),
  )) as [RawClient, RawClient, RawClient, RawClient, RawClient];
  await exchange(named, [parse("s", READ), sync]);
  for (let n = 0; n < 20; n++) await simple.rows(literal(READ, n));
  await holder.rows(`BEGIN; ${insert}`);
  const waiting = [
    exchange(simple, [query(literal(READ))]),
    exchange(named, [bind("s", [1]), execute(), sync]),
    exchange(inBlock, [query("BEGIN"), query(literal(READ))]),
  ];
  const unrelated = other.rows("SELECT 7 AS n");
  const untilWaiting = (count: string) =>
    eventually(
      () => admin.rows("SHOW POOLS"),
      (rows) =>
        rows.some(({ database, cl_waiting }) => database === "test" && cl_waiting === count),
    );
  await untilWaiting("4");
  await block(READ);
  expect(await Promise.all(waiting.slice(0, 2))).toEqual(["E(*)Z(I)", "E(*)Z(I)"]);
  expect((await simple.query(literal(READ))).errors[0]?.C).toBe("42501");
  await holder.rows("ROLLBACK");
  expect(await waiting[2]).toEndWith("E(*)Z(E)");
  expect((await inBlock.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
  expect(await unrelated).toEqual([{ n: "7" }]);
  await untilWaiting("0");
});

test("each ID in the statistics blocks its statement", async () => {
  await using scope = new Scope();
  const { connect, admin } = await start(scope, [primary], transaction);
  const client = await connect();
  await client.rows(`PREPARE p(int) AS ${READ}`);
  for (const sql of [
    "EXECUTE p(1)",
    "SELECT 1; SELECT 'é' AS \"é\"",
    `BEGIN; ${literal(WRITE)}; COMMIT`,
    "SELECT set_config('TimeZone', 'UTC', false)",
    ...[100_000, 2_000_000, 5_000_000].map((size) => `SELECT length('${"x".repeat(size)}')`),
  ]) {
    await admin.rows("RESET pool_statements");
    await client.rows(sql);
    const id = (await admin.rows("SHOW pool_statements"))[0]?.["query_id"];
    await admin.rows(`BLOCK_STATEMENT ${id} FORCE`);
    const { errors, status } = await client.query(sql);
    expect([errors[0]?.M, status]).toEqual([`statement ${id} is blocked by an administrator`, "I"]);
    expect(await admin.rows("SHOW pool_statements")).toMatchObject([{ calls: "2", errors: "1" }]);
    await admin.rows(`UNBLOCK_STATEMENT ${id}`);
  }
});

test("pg and postgres.js report the error and keep their sessions", async () => {
  await using scope = new Scope();
  const { pgpool, block, unblock } = await start(scope, [primary, standby], transaction);
  const options = { host: pgpool.host, port: pgpool.port, ...login };
  const client = new pg.Client(options);
  await client.connect();
  scope.defer(() => client.end());
  let closes = 0;
  const sql = postgres({ ...options, max: 1, onclose: () => void closes++ });
  scope.defer(() => sql.end());
  const calls = [
    () => client.query(READ, [1]),
    () => client.query({ name: "read", text: READ, values: [1] }),
    async () => await sql`SELECT n FROM hot WHERE n = ${1}`,
    () => sql.begin((tx) => [tx.unsafe(insert), tx`SELECT n FROM hot WHERE n = ${1}`]),
  ];
  for (const call of calls) await call();
  await primary.sql("DELETE FROM log");
  await block(READ);
  for (const call of calls) expect(await call().catch(({ code }) => code)).toBe("42501");
  expect(await primary.value("SELECT count(*) FROM log")).toBe("0");
  await unblock(READ);
  for (const call of calls) await call();
  expect(closes).toBe(0);
  await primary.sql("DELETE FROM log");
});

psycopgTest("psycopg rolls back a pipeline with a blocked statement, and recovers", async () => {
  await using scope = new Scope();
  const { pgpool } = await start(scope, [primary, standby], transaction);
  const script = `
import psycopg
address = "host=${pgpool.host} port=${pgpool.port} user=${superuser} dbname="
admin = psycopg.connect(address + "pgpool", autocommit=True)
for autocommit in (False, True):
    conn = psycopg.connect(address + "test", autocommit=autocommit)
    read = lambda: conn.execute("${READ.replace("$1", "%s")}", [1])
    for _ in range(10): read()
    conn.commit()
    admin.execute("BLOCK_STATEMENT ${idOf(READ)}")
    try:
        with conn.pipeline():
            conn.execute("${insert}")
            read()
    except psycopg.errors.InsufficientPrivilege:
        print(conn.info.transaction_status.name)
    conn.commit()
    admin.execute("UNBLOCK_STATEMENT ${idOf(READ)}")
    print(read().fetchone()[0])
    conn.close()
conn = psycopg.connect(address + "test", autocommit=True)
many = lambda: conn.cursor().executemany("${WRITE.replace("$1", "%s")}", [[1]] * 5)
admin.execute("BLOCK_STATEMENT ${idOf(WRITE)} FORCE")
try:
    many()
except psycopg.errors.InsufficientPrivilege:
    print("blocked")
admin.execute("UNBLOCK_STATEMENT ${idOf(WRITE)}")
many()
`;
  const stdout = await mustRun([(await findPython("psycopg")) ?? "", "-c", script]);
  expect(stdout.split("\n")).toEqual(["INERROR", "1", "IDLE", "1", "blocked", ""]);
  expect(await primary.value("SELECT count(*) FROM log")).toBe("0");
});
