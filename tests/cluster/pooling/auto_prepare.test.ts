/** `auto_prepare` reuses plans for every protocol, and no client can tell. */

import { afterEach, beforeEach, describe, expect, test } from "bun:test";
import { eventually, RawClient } from "../harness/harness.ts";
import {
  type BoundValue,
  bind,
  closeStatement,
  describeStatement,
  execute,
  flush,
  parse,
  sync,
} from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";
import { cString, frame } from "../harness/raw_peer.ts";

const servers = oneConnection({ auto_prepare: "on", max_prepared_statements: 8 });
let client: RawClient;
let other: RawClient;
let direct: RawClient;
/** A new table per test, since pgpool backs off from statements that see frequent DDL. */
let t = "";
let tables = 0;

beforeEach(async () => {
  client = await RawClient.login(servers.pgpool.tcp, login);
  other = await RawClient.login(servers.pgpool.tcp, login);
  direct = await RawClient.login({ path: servers.primary.socketPath }, login);
  t = `t${++tables}`;
  await direct.rows(`CREATE TABLE ${t} AS SELECT n AS a, 0 AS b FROM generate_series(1, 5000) n;
    ALTER TABLE ${t} ADD PRIMARY KEY (a); ANALYZE ${t}`);
  await client.rows("DEALLOCATE ALL");
});
afterEach(() => {
  for (const each of [client, other, direct]) each.destroy();
});

/** The first value, the command tag if there is no row, or the SQLSTATE. */
async function result(from = client): Promise<string | undefined> {
  const messages = await from.until("Z");
  const body = (wanted: string) => messages.find(({ type }) => type === wanted)?.body;
  const [error, row] = [body("E"), body("D")];
  if (error !== undefined) return /\0C(\w+)/.exec(error.toString())?.[1];
  if (row === undefined) return body("C")?.toString().slice(0, -1);
  return row.subarray(6, 6 + row.readInt32BE(2)).toString();
}

const query = (sql: string) => frame("Q", cString(sql));
const withLiteral = (sql: string, value: BoundValue) => sql.replace("$1", `'${value}'`);

/** How drivers send a statement with one value. */
type Protocol = (on: RawClient, sql: string, value: BoundValue) => Promise<string | undefined>;
const protocols = {
  literal(on, sql, value) {
    on.send(query(withLiteral(sql, value)));
    return result(on);
  },
  unnamed(on, sql, value) {
    on.send(parse("", sql), bind("", [value]), execute(), sync);
    return result(on);
  },
  literalInParse(on, sql, value) {
    on.send(parse("", withLiteral(sql, value)), bind(""), execute(), sync);
    return result(on);
  },
  async described(on, sql, value) {
    on.send(parse("", sql), describeStatement(""), flush);
    let type: string | undefined;
    while (!/[TnE]/.test(type ?? "")) type = (await on.next())?.type;
    on.send(bind("", [value]), execute(), sync);
    return result(on);
  },
  async named(on, sql, value) {
    on.send(parse("s", sql), sync);
    const failure = await result(on);
    if (failure !== undefined) return failure;
    on.send(bind("s", [value]), execute(), sync);
    const found = await result(on);
    on.send(closeStatement("s"), sync);
    await result(on);
    return found;
  },
} satisfies Record<string, Protocol>;
const { literal, unnamed } = protocols;

/** Executions of the test's statements with a generic plan. */
async function genericPlans(on = other): Promise<number> {
  const [row] = await on.rows(`SELECT coalesce(sum(generic_plans), 0) AS n
    FROM pg_prepared_statements WHERE statement ~ '\\m${t}\\M'`);
  return Number(row?.["n"]);
}

let serial = 0;
async function warmUp(run: Protocol, sql: string) {
  const before = await genericPlans();
  await eventually(
    async () => {
      for (let i = 0; i < 10; i++) await run(client, sql, 1 + (serial++ % 100));
      return genericPlans();
    },
    (count) => count > before,
    { what: `a generic plan for ${sql}` },
  );
}

const untilBlocked = () =>
  eventually(
    () => direct.rows("SELECT 1 FROM pg_locks WHERE NOT granted"),
    (rows) => rows.length > 0,
    { what: "a wait for the lock" },
  );

describe.each(Object.entries(protocols))("%s", (_, run: Protocol) => {
  test("another client gets the generic plan at once, also in a transaction block", async () => {
    const sql = `SELECT a FROM ${t} WHERE a = $1`;
    await warmUp(run, sql);
    const before = await genericPlans();
    expect(await run(other, sql, 7)).toBe("7");
    await other.rows("BEGIN");
    expect(await run(other, sql, 8)).toBe("8");
    await other.rows("COMMIT");
    expect(await genericPlans()).toBe(before + 2);
  });

  test("a write has the column's new type after a migration on the server", async () => {
    const sql = `UPDATE ${t} SET b = $1 WHERE a = 1 RETURNING b::text`;
    await warmUp(run, sql);
    expect(await run(client, sql, "007")).toBe("7");
    await direct.rows(`ALTER TABLE ${t} ALTER b TYPE text`);
    expect(await run(client, sql, "007")).toBe("007");
  });

  test("a block continues if its statement waits for a migration, after a write", async () => {
    const sql = `UPDATE ${t} SET b = b + 1 WHERE a = $1 RETURNING *`;
    await warmUp(run, sql);
    await direct.rows(`CREATE TABLE ${t}_log (n int)`);
    await direct.rows(`BEGIN; ALTER TABLE ${t} ADD c int`);
    await client.rows(`BEGIN; INSERT INTO ${t}_log VALUES (1)`);
    const response = run(client, sql, 4000);
    await untilBlocked();
    await direct.rows("COMMIT");
    expect(await response).toBe("4000");
    expect((await client.query("COMMIT")).tags).toEqual(["COMMIT"]);
    const stored = await direct.rows(`SELECT b, n FROM ${t}, ${t}_log WHERE a = 4000`);
    expect(stored).toEqual([{ b: "1", n: "1" }]);
  });

  test("an invalid value fails the block, and the client's savepoint recovers it", async () => {
    const sql = `SELECT a FROM ${t} WHERE a = $1`;
    await warmUp(run, sql);
    await client.rows("BEGIN; SAVEPOINT own");
    expect(await run(client, sql, "x")).toBe("22P02");
    expect(await run(client, sql, 1)).not.toBe("1");
    await client.rows("ROLLBACK TO own");
    expect(await run(client, sql, 1)).toBe("1");
    expect((await client.query("RELEASE pgpool_guard")).errors[0]?.C).toBe("3B001");
    await client.rows("ROLLBACK");
  });

  test("a skewed column keeps its custom plans", async () => {
    await direct.rows(`UPDATE ${t} SET b = 1 WHERE a = 1; CREATE INDEX ON ${t} (b); ANALYZE ${t}`);
    const skewed = `SELECT a FROM ${t} WHERE b = $1 ORDER BY a DESC LIMIT 1`;
    for (let i = 0; i < 30; i++) await run(client, skewed, i % 2);
    // Checks run in order, so this statement's approval follows the other's refusal.
    await warmUp(run, `SELECT b FROM ${t} WHERE a = $1`);
    const before = await genericPlans();
    for (let i = 0; i < 30; i++) await run(client, skewed, i % 2);
    expect(await genericPlans()).toBe(before);
  });
});

test.each([
  ["pgjdbc", [parse("", "BEGIN"), bind(""), execute()]],
  ["Npgsql", [query("BEGIN")]],
])("a statement is prepared and retried after a pipelined BEGIN of %s", async (_, begin) => {
  const inBlock: Protocol = async (on, sql, value) => {
    on.send(Buffer.concat([...begin, parse("", sql), bind("", [value]), execute(), sync]));
    if (begin.length === 1) await result(on);
    const found = await result(on);
    expect((await on.query("COMMIT")).notices).toEqual([]);
    return found;
  };
  const sql = `UPDATE ${t} SET b = $1 WHERE a = 1 RETURNING b::text`;
  await warmUp(inBlock, sql);
  const before = await genericPlans();
  await RawClient.session(servers.pgpool.tcp, login, (first) => inBlock(first, sql, 1));
  expect(await genericPlans()).toBe(before + 1);
  await direct.rows(`ALTER TABLE ${t} ALTER b TYPE text`);
  expect(await inBlock(client, sql, "007")).toBe("007");
});

/** Returns once the statement has been checked, since checks run in order. */
async function repeat(run: Protocol, sql: string) {
  for (let i = 1; i <= 30; i++) await run(client, sql, i);
  await warmUp(unnamed, `SELECT a AS later FROM ${t} WHERE a = $1`);
  for (let i = 1; i <= 10; i++) await run(client, sql, i);
}

/** Returns the result of each execution of one named statement. */
async function executions(sql: string, values: readonly BoundValue[]) {
  const results = [];
  client.send(parse("s", sql), sync);
  await result();
  for (const value of values) {
    client.send(bind("s", [value]), execute(), sync);
    results.push(await result());
  }
  client.send(closeStatement("s"), sync);
  await result();
  return results;
}
const secondExecution: Protocol = async (_, sql, value) =>
  (await executions(sql, [value, value]))[1];
const allProtocols = Object.entries({ ...protocols, secondExecution });

test.each(allProtocols)("'now()' is the current time in %s", async (_, run: Protocol) => {
  const sql = `SELECT extract(epoch FROM timestamptz 'NOW()') FROM ${t} WHERE a = $1`;
  await repeat(run, sql);
  const [row] = await direct.rows("SELECT extract(epoch FROM now()) AS now");
  expect(Number(await run(client, sql, 1))).toBeGreaterThan(Number(row?.["now"]));
});

describe("a cast that custom plans remove does not fail", () => {
  const lookup = () => `SELECT a FROM ${t} WHERE c = $1 OR ($1 ~ '^[0-9]+$' AND a = $1::int)`;
  beforeEach(() =>
    direct.rows(`ALTER TABLE ${t} ADD c text UNIQUE; UPDATE ${t} SET c = 'c' || a; ANALYZE ${t}`),
  );

  test("in an unnamed statement, also in a transaction block", async () => {
    await repeat(unnamed, lookup());
    expect(await unnamed(client, lookup(), "c7")).toBe("7");
    await client.rows("BEGIN");
    expect(await unnamed(client, lookup(), "c8")).toBe("8");
    await client.rows("COMMIT");
  });

  test("in the first five executions of a named statement", async () => {
    await executions(lookup(), Array(20).fill(1));
    for (let round = 0; round < 3; round++)
      expect(await executions(lookup(), Array(5).fill("c7"))).toEqual(Array(5).fill("7"));
  });
});

test.each([
  ["varchar(3)", "UPDATE % SET c = $1 WHERE a = -1", unnamed, "abcd", "22001"],
  ["varchar(3)", "UPDATE % SET c = $1 WHERE a = -1", literal, "abcd", "22001"],
  ["numeric(5, 2)", "UPDATE % SET c = $1 WHERE a = -1", literal, "999.999", "22003"],
  ["smallint", "UPDATE % SET c = $1::int WHERE a = -1", unnamed, "-32769", "22003"],
  ["char(3)", "INSERT INTO % (a, c) SELECT a, $1 FROM % WHERE a = -1", unnamed, "abcd", "22001"],
])("a value that does not fit %s fails without a row: %s", async (type, text, run, value, code) => {
  const sql = text.replaceAll("%", t);
  await direct.rows(`ALTER TABLE ${t} ADD c ${type}`);
  await warmUp(run, sql);
  expect(await run(client, sql, value)).toBe(code);
});

describe.each(allProtocols)("after a reload, %s", (_, run: Protocol) => {
  const reload = (change: string) =>
    direct.rows(`ALTER SYSTEM ${change}`).then(() => direct.rows("SELECT pg_reload_conf()"));
  const until = (sql: string, expected: string) =>
    eventually(
      () => run(client, sql, 1),
      (value) => value === expected,
      { what: `${expected} from ${sql}` },
    );

  // The server does not report this setting, and no login replaces the connection.
  test("literals follow the new settings", async () => {
    const sql = `SELECT ('{NULL}'::text[])[1] IS NULL FROM ${t} WHERE a = $1`;
    await repeat(run, sql);
    await client.rows("BEGIN");
    try {
      await reload("SET array_nulls = off");
      await until(sql, "f");
      expect((await client.query("COMMIT")).tags).toEqual(["COMMIT"]);
      await warmUp(run === secondExecution ? unnamed : run, sql);
    } finally {
      await reload("RESET array_nulls");
    }
    await until(sql, "t");
  });
});

test("an error has its position in the client's text", async () => {
  const sql = `SELECT a FROM ${t} WHERE a = $1`;
  await warmUp(literal, sql);
  const invalid = withLiteral(sql, "x");
  expect(await client.query(invalid)).toEqual(await direct.query(invalid));
});

test("literals in a Parse keep the result formats", async () => {
  const sql = `SELECT a FROM ${t} WHERE a = $1`;
  await warmUp(protocols.literalInParse, sql);
  client.send(parse("", withLiteral(sql, 65)), bind("", [], { formats: [1] }), execute(), sync);
  expect(await result()).toBe("\0\0\0A");
});

test("a failed deferred constraint leaves a simple query without a command tag", async () => {
  await direct.rows(`UPDATE ${t} SET b = 1;
    ALTER TABLE ${t} ADD FOREIGN KEY (b) REFERENCES ${t} INITIALLY DEFERRED`);
  const sql = `UPDATE ${t} SET b = $1 WHERE a = 1`;
  await warmUp(literal, sql);
  const invalid = withLiteral(sql, -1);
  expect(await client.query(invalid)).toEqual(await direct.query(invalid));
});

test("a lock timeout is reported, not retried", async () => {
  const sql = `SELECT a FROM ${t} WHERE a = $1`;
  await client.rows("SET lock_timeout = '300ms'");
  await warmUp(literal, sql);
  await direct.rows(`BEGIN; LOCK ${t}`);
  const response = literal(client, sql, 1);
  await untilBlocked();
  const waiting = await direct.rows(
    "SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock'",
  );
  expect(waiting).toEqual([{ query: sql }]);
  expect(await response).toBe("55P03");
});

test.each([
  [
    "an enum label",
    "CREATE TYPE %_type AS ENUM ('done'); ALTER TABLE % ADD c %_type",
    "UPDATE % SET c = 'done' WHERE a = $1 RETURNING c",
    "ALTER TYPE %_type RENAME VALUE 'done' TO 'old'; ALTER TYPE %_type ADD VALUE 'done'",
    "done",
  ],
  [
    "a domain's default",
    "CREATE DOMAIN %_type int DEFAULT 1; ALTER TABLE % ADD c %_type, ALTER a ADD GENERATED ALWAYS AS IDENTITY (START 9000)",
    "INSERT INTO % (b) VALUES ($1) RETURNING c",
    "ALTER DOMAIN %_type SET DEFAULT 2",
    "2",
  ],
  [
    "a composite type",
    "CREATE TYPE %_type AS (x int, y int); ALTER TABLE % ADD c %_type DEFAULT (1, 2)",
    "SELECT (c).x FROM % WHERE a = $1",
    "ALTER TYPE %_type RENAME ATTRIBUTE x TO z; ALTER TYPE %_type RENAME ATTRIBUTE y TO x",
    "2",
  ],
])("a statement sees a change of %s at once", async (_, ...texts) => {
  const [setup = "", sql = "", migration = "", expected] = texts.map((each) =>
    String(each).replaceAll("%", t),
  );
  await client.rows(setup);
  for (let i = 0; i < 30; i++) await unnamed(client, sql, 1);
  await direct.rows(`CREATE TABLE ${t}_later AS SELECT 1 AS a; ANALYZE ${t}_later`);
  await warmUp(unnamed, `SELECT a AS ${t} FROM ${t}_later WHERE a = $1`);
  await unnamed(client, sql, 1);
  await direct.rows(migration);
  expect(await unnamed(client, sql, 1)).toBe(expected);
});

test("a deadlock that the original's lock order avoids does not reach the client", async () => {
  await direct.rows(`CREATE TABLE ${t}_first AS SELECT 1 AS a; ANALYZE ${t}_first`);
  const sql = `WITH f AS (SELECT a FROM ${t}_first) SELECT b FROM ${t} JOIN f USING (a) WHERE a = $1`;
  await warmUp(unnamed, sql);
  await direct.rows(`BEGIN; SET LOCAL deadlock_timeout = '1min'; LOCK ${t}_first`);
  const response = unnamed(client, sql, 1);
  await untilBlocked();
  await direct.rows(`LOCK ${t}; COMMIT`);
  expect(await response).toBe("0");
});

test("a retried write runs once, and before the next request", async () => {
  const sql = `UPDATE ${t} SET b = b + 1 WHERE a = $1 RETURNING b, *`;
  await warmUp(unnamed, sql);
  await direct.rows(`BEGIN; ALTER TABLE ${t} ADD c int`);
  client.send(parse("", sql), bind("", [4000]), execute(), sync);
  await untilBlocked();
  client.send(query(`UPDATE ${t} SET b = b * 10 WHERE a = 4000 RETURNING b`));
  await other.rows("SHOW pool_version");
  await direct.rows("COMMIT");
  expect([await result(), await result()]).toEqual(["1", "10"]);
});

test("a write that is followed by Terminate is retried too", async () => {
  const sql = `UPDATE ${t} SET b = b + 1 WHERE a = $1 RETURNING *`;
  await warmUp(unnamed, sql);
  await direct.rows(`BEGIN; ALTER TABLE ${t} ADD c int`);
  client.send(parse("", sql), bind("", [4000]), execute(), sync);
  await untilBlocked();
  client.send(frame("X"));
  client.end();
  await other.rows("SHOW pool_version");
  await direct.rows("COMMIT");
  await eventually(
    () => direct.rows(`SELECT b FROM ${t} WHERE a = 4000`),
    ([row]) => row?.["b"] === "1",
    { what: "the write" },
  );
});

test("a simple query in a block leaves no snapshot", async () => {
  const sql = `SELECT a FROM ${t} WHERE a = $1`;
  await warmUp(literal, sql);
  await client.rows("BEGIN");
  await literal(client, sql, 1);
  const idle = "SELECT backend_xmin FROM pg_stat_activity WHERE state = 'idle in transaction'";
  expect(await direct.rows(idle)).toEqual([{ backend_xmin: null }]);
  await client.rows("COMMIT");
});

test("max_prepared_statements applies, and statements in use are not evicted", async () => {
  client.send(parse("s", "SELECT 'named'"), sync);
  await client.until("Z");
  await warmUp(unnamed, `SELECT a FROM ${t} WHERE a = $1`);
  for (let round = 0; round < 20; round++) {
    for (let i = 0; i < 12; i++)
      expect(await unnamed(client, `SELECT a + ${i} FROM ${t} WHERE a = $1`, 1)).toBe(`${1 + i}`);
  }
  const names = await other.rows(
    `SELECT statement FROM pg_prepared_statements WHERE name ~ '^pgpool_\\d'`,
  );
  expect(names).toHaveLength(8);
  expect(names).toContainEqual({ statement: "SELECT 'named'" });
});

test("results follow search_path, the role and temporary tables", async () => {
  const sql = `SELECT b FROM ${t} WHERE a = $1`;
  await client.rows(
    `CREATE SCHEMA s; CREATE TABLE s.${t} AS SELECT 1 AS a, 's' AS b; CREATE ROLE guest`,
  );
  await warmUp(unnamed, sql);
  await other.rows("SET search_path = s");
  expect(await unnamed(other, sql, 1)).toBe("s");
  await client.rows("BEGIN");
  await unnamed(client, "SELECT set_config('search_path', $1, true)", "s");
  expect(await unnamed(client, sql, 1)).toBe("s");
  await client.rows("COMMIT");
  expect(await unnamed(client, sql, 1)).toBe("0");
  await other.rows("RESET search_path; SET ROLE guest");
  expect(await unnamed(other, sql, 1)).toBe("42501");
  await client.rows(`CREATE TEMP TABLE ${t} AS SELECT 1 AS a, 2 AS b`);
  expect(await unnamed(client, sql, 1)).toBe("2");
});

test("tenants keep the parameter types of their local search_path", async () => {
  const tenants = [
    [client, "north"],
    [other, "south"],
  ] as const;
  for (const [, name] of tenants)
    await direct.rows(`CREATE SCHEMA ${name}; CREATE TYPE ${name}.state AS ENUM ('open');
      CREATE TABLE ${name}.bills (state ${name}.state)`);
  for (let round = 0; round < 10; round++) {
    for (const [on, name] of tenants) {
      await on.rows(`BEGIN; SET LOCAL search_path = ${name}`);
      if (round === 0) on.send(parse("bill", "INSERT INTO bills VALUES ($1)"));
      on.send(bind("bill", ["open"]), execute(), sync);
      expect(await result(on)).toBe("INSERT 0 1");
      await on.rows("COMMIT");
    }
  }
});

test("the unnamed statement can be bound again", async () => {
  const sql = `SELECT a FROM ${t} WHERE a = $1`;
  await warmUp(unnamed, sql);
  await client.rows("BEGIN");
  await unnamed(client, sql, 1);
  client.send(bind("", [2]), execute(), sync);
  expect(await result()).toBe("2");
  await client.rows("COMMIT");
});
