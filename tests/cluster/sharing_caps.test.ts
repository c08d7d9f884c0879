/** max_db_connections and max_user_connections: the pools under one of them take turns, and keep to it. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "./harness.ts";

let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope, { databases: ["app", "shop"] });
  await primary.sql("CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN", "app");
}, 300_000);
afterAll(() => scope.close());

const ann = { user: "ann", database: "app" };

test.each([
  ["max_db_connections", { user: "bob", database: "app" }],
  ["max_user_connections", { user: "ann", database: "shop" }],
])("with %s = 1 a busy pool leaves the connection to another in turn", async (cap, login) => {
  await using own = new Scope();
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    config: { pool_mode: "transaction", [cap]: 1, query_wait_timeout: 5 },
  });
  await pgpool.untilServing("postgres");
  const other = await RawClient.login(pgpool.tcp, login);
  const busy: RawClient[] = [];
  for (let i = 0; i < 4; i++) busy.push(await RawClient.login(pgpool.tcp, ann));

  const pids: string[] = [];
  const ask = async (client: RawClient) => {
    const [row] = await client.rows("SELECT pg_backend_pid() AS pid, pg_sleep(0.002)");
    pids.push(row?.["pid"] ?? "");
  };
  let isOver = false;
  const load = busy.map(async (client) => {
    while (!isOver) await ask(client);
  });
  await eventually(
    async () => pids.length,
    (count) => count > 20,
  );
  try {
    for (let i = 0; i < 100; i++) await ask(other);
  } finally {
    isOver = true;
    await Promise.all(load);
  }

  // No connection is used again once another has been, so there was one at a time.
  const turns = pids.filter((pid, at) => pid !== pids[at - 1]);
  expect(turns).toEqual([...new Set(pids)]);
  expect(turns.length).toBeLessThan(pids.length / 3);
  const pools = await other.rows("SHOW pool_server_pools");
  const capped = pools.filter(({ username }) => username !== "postgres");
  expect(capped.reduce((sum, { idle, in_use }) => sum + Number(idle) + Number(in_use), 0)).toBe(1);
  await Promise.all([other, ...busy].map((client) => client.terminate()));
});
