/** The reads of PostgREST and PDO reach a standby. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  bind,
  type ConfigValue,
  eventually,
  execute,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  type RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";
import { describePortal } from "../harness/messages.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(
    `CREATE ROLE web; CREATE TABLE todo AS SELECT 0 AS v; GRANT SELECT ON todo TO web`,
  );
  standby = await primary.createStandby();
}, 120_000);
afterAll(() => scope.close());

async function start(within: Scope, config: Record<string, ConfigValue>) {
  const pgpool = await Pgpool.create(within, {
    backends: [primary, standby],
    config: { backend_weight0: 0, ...config },
  });
  await pgpool.untilServing();
  return () => pgpool.loginAllNodes({ user: "postgres", database: "test" }, 30_000);
}

async function exchange(client: RawClient, ...messages: Buffer[]) {
  client.send(Buffer.concat([...messages, sync]));
  const { rows, errors } = gatherResult(await client.until("Z"));
  expect(errors).toEqual([]);
  return rows;
}

const begin = "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY";
const read =
  "SELECT inet_server_port(), current_user, nullif(current_setting('app.id', true), '') FROM todo";
const rowOn = (node: Postgres, role: string, id: string | null) => [`${node.port}`, role, id];
const untilOnStandby = (client: RawClient) =>
  eventually(
    () => client.query(read),
    ({ rows }) => rows[0]?.[0] === `${standby.port}`,
  );

/** Runs a transaction and returns the last statement's row. */
async function transaction(client: RawClient, ...statements: string[]) {
  let row: readonly (string | null)[] | undefined;
  for (const sql of [...statements, "COMMIT"]) {
    const { rows, errors } = await client.query(sql);
    expect([sql, errors]).toEqual([sql, []]);
    row = rows[0] ?? row;
  }
  return row;
}

/** Local settings use the primary while pgpool's own queries have the standby's only connection. */
async function repeatIfOnPrimary(block: () => Promise<unknown>): Promise<unknown> {
  // Other results and errors are final.
  const [outcome] = await eventually(
    () => Promise.allSettled([block()]),
    ([each]) => each.status === "rejected" || ![each.value].flat(2).includes(`${primary.port}`),
  );
  if (outcome.status === "rejected") throw outcome.reason;
  return outcome.value;
}

describe.each([
  ["transaction", "global"],
  ["transaction", "eventual"],
  ["session", "eventual"],
])("local settings with %s pooling and %s consistency", (pool_mode, read_consistency) => {
  let client: RawClient;
  let other: RawClient;
  let login: () => Promise<RawClient>;
  beforeAll(async () => {
    login = await start(scope, { pool_mode, read_consistency, default_pool_size: 1 });
    [client, other] = [await login(), await login()];
    await untilOnStandby(client);
  }, 60_000);

  test.each([
    [["SELECT set_config('role', 'web', true), set_config('app.id', '7', true)"], "web"],
    [["SET LOCAL ROLE web", "SET LOCAL app.id = '7'"], "web"],
    [["SELECT set_config('app.id', '7', true)"], "postgres"],
    [["SET LOCAL app.id = '7'"], "postgres"],
  ])("%j applies on the standby only in a read-only transaction", async (sets, role) => {
    const readWrite = "BEGIN ISOLATION LEVEL READ COMMITTED";
    for (const first of [readWrite, begin, "BEGIN READ ONLY", readWrite]) {
      const expected = rowOn(first === readWrite ? primary : standby, role, "7");
      const block = () => transaction(client, first, ...sets, read);
      // Repeats can take the fast path.
      for (let i = 0; i < 5; i++)
        expect(await (first === readWrite ? block() : repeatIfOnPrimary(block))).toEqual(expected);
      for (const each of [other, client])
        expect((await each.query(read)).rows).toEqual([rowOn(standby, "postgres", null)]);
    }
  });

  test("prepared statements, one at a time and pipelined", async () => {
    const set =
      "select set_config('search_path', $1, true), set_config('role', $2, true), set_config($3, $4, true)";
    const statements = Object.entries({ begin, set, read, commit: "COMMIT" });
    for (let i = 0; i < 8; i++) {
      const each = i % 2 === 0 ? client : other;
      const values = ["public", "web", "app.id", `${i}`];
      const run = (name: string) => [
        bind(name, name === "set" ? values : []),
        describePortal(),
        execute(),
      ];
      let isPrepared = i >= 2;
      const oneAtATime = async () => {
        const rows = [];
        for (const [name, sql] of statements) {
          if (!isPrepared) await exchange(each, parse(name, sql));
          rows.push(...(await exchange(each, ...run(name))));
        }
        isPrepared = true;
        return rows;
      };
      const pipelined = () => exchange(each, ...statements.flatMap(([name]) => run(name)));
      const rows = await repeatIfOnPrimary(i < 4 ? oneAtATime : pipelined);
      expect(rows).toEqual([["public", "web", `${i}`], rowOn(standby, "web", `${i}`)]);
    }
  });

  test("a computed value keeps reads on the primary", async () => {
    const set = "SELECT set_config('app.id', inet_server_port()::text, true)";
    expect(await transaction(client, begin, set, read)).toEqual(
      rowOn(primary, "postgres", `${primary.port}`),
    );
  });

  test("a rejected setting aborts the transaction", async () => {
    await client.rows(begin);
    expect((await client.query("SELECT set_config('role', 'nobody', true)")).status).toBe("E");
    expect((await client.query(read)).errors[0]?.C).toBe("25P02");
    expect((await client.query("COMMIT")).tags).toEqual(["ROLLBACK"]);
    expect((await client.query(read)).rows).toEqual([rowOn(standby, "postgres", null)]);
  });

  test.each(["SELECT set_config('role', 'recent', true)", "SET LOCAL ROLE recent"])(
    "%s uses the primary if the standby lacks the role",
    async (set) => {
      await standby.catchUpWith(primary); // replays the previous test's CREATE and DROP ROLE
      const reader = await login();
      await untilOnStandby(reader);
      await standby.sql("SELECT pg_wal_replay_pause()");
      try {
        await primary.sql("CREATE ROLE recent IN ROLE web");
        expect(await transaction(reader, begin, set, read)).toEqual(rowOn(primary, "recent", null));
      } finally {
        reader.destroy();
        await primary.sql("DROP ROLE recent");
        await standby.sql("SELECT pg_wal_replay_resume()");
      }
    },
  );

  if (read_consistency !== "global") return;
  test("a lagging standby serves no stale read", async () => {
    await standby.sql("SELECT pg_wal_replay_pause()");
    try {
      await other.rows("UPDATE todo SET v = 1");
      const set = "SELECT set_config('role', 'web', true)";
      expect(await transaction(client, begin, set, "SELECT v, current_user FROM todo")).toEqual([
        "1",
        "web",
      ]);
    } finally {
      await standby.sql("SELECT pg_wal_replay_resume()");
    }
  });
});

test("DEALLOCATE of a protocol-level statement needs no primary connection", async () => {
  const login = await start(scope, {
    pool_mode: "transaction",
    default_pool_size: 1,
    query_wait_timeout: 5,
  });
  const [client, writer] = [await login(), await login()];
  await untilOnStandby(client);
  await writer.rows("BEGIN");
  await writer.rows("UPDATE todo SET v = 2");
  for (let i = 0; i < 3; i++) {
    await exchange(client, parse("pdo", read));
    expect(await exchange(client, bind("pdo"), execute())).toEqual([
      rowOn(standby, "postgres", null),
    ]);
    expect(await client.query("DEALLOCATE pdo")).toMatchObject({
      tags: ["DEALLOCATE"],
      status: "I",
    });
  }
  await writer.rows("ROLLBACK");
  expect((await client.query("DEALLOCATE pdo")).errors[0]?.C).toBe("26000");

  await exchange(client, parse("pdo", read));
  await client.rows("BEGIN");
  await client.query("SELECT 1 / 0");
  expect((await client.query("DEALLOCATE pdo")).errors[0]?.C).toBe("25P02");
  await client.rows("ROLLBACK");
  expect(await transaction(client, "BEGIN", "DEALLOCATE pdo", read)).toEqual(
    rowOn(standby, "postgres", null),
  );
});
