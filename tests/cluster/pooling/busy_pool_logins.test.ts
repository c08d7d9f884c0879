/** The server cost of logins, and their behavior when the pool is busy. */
import { afterAll, afterEach, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;
const clients: RawClient[] = [];

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { pool_mode: "transaction", default_pool_size: 1 },
  });
  await pgpool.untilServing();
}, 300_000);
afterEach(() => Promise.all(clients.splice(0).map((client) => client.terminate())));
afterAll(() => scope.close());

async function connect(user: string, parameters: Record<string, string> = {}) {
  const client = await RawClient.login(pgpool.tcp, { user, database: "test", parameters }, 60_000);
  clients.push(client);
  return client;
}

async function reported(user: string, name: string, value: string) {
  const client = await RawClient.connect(pgpool.tcp, 60_000);
  clients.push(client);
  const { parameters, error } = await client.login({
    user,
    database: "test",
    parameters: { [name]: value },
  });
  expect(error).toBeUndefined();
  return parameters.get(name);
}

async function fillPool(user: string): Promise<void> {
  await primary.sql(`CREATE USER ${user}`);
  await (await connect(user)).rows("BEGIN; SELECT 1");
}

async function setWaitTimeout(client: RawClient, seconds: number): Promise<void> {
  const show = async () => JSON.stringify(await client.rows("PGPOOL SHOW query_wait_timeout"));
  const before = await show();
  pgpool.reload({ query_wait_timeout: seconds });
  await eventually(show, (value) => value !== before);
}

test("logins to a full pool outlast query_wait_timeout and get their own parameters", async () => {
  await fillPool("ann");
  // Only for the logins: on a slow machine, any statement may wait for a second.
  await using own = new Scope();
  const observer = await connect("postgres");
  await setWaitTimeout(observer, 1);
  own.defer(() => setWaitTimeout(observer, 120));
  const names = Array.from({ length: 100 }, (_, n) => `worker ${n}`);
  const logins = names.map((name) => reported("ann", "application_name", name));
  expect(await Promise.all(logins)).toEqual(names);
  expect(await reported("ann", "TimeZone", "asia/tokyo")).toBe("Asia/Tokyo");
  await expect(connect("ann", { timezone: "nowhere" })).rejects.toThrow("invalid value");
});

test("a full pool rejects a role that may no longer log in", async () => {
  await fillPool("bob");
  await connect("bob");
  await primary.sql("ALTER ROLE bob NOLOGIN; SELECT pg_sleep(0.01)"); // ends the burst of logins
  await expect(connect("bob")).rejects.toThrow("not permitted to log in");
});

test("a frequent access check is prepared, survives DEALLOCATE and detects ALTER ROLE", async () => {
  await primary.sql("CREATE USER cay");
  const loginUntilPrepared = () =>
    eventually(
      async () => {
        const client = await connect("cay");
        const rows = await client.rows("SELECT name FROM pg_prepared_statements");
        return rows.some(({ name }) => name === "pgpool_access_check");
      },
      Boolean,
      { maxIntervalMs: 10, deadlineMs: 60_000 },
    );
  await loginUntilPrepared();
  await (await connect("cay")).rows("DO 'BEGIN EXECUTE ''DEALLOCATE ALL''; END'");
  await loginUntilPrepared();
  await primary.sql("ALTER ROLE cay NOLOGIN; SELECT pg_sleep(0.01)"); // ends the burst of logins
  await expect(connect("cay")).rejects.toThrow("not permitted to log in");
});
