/** A full server: pools and pgpools give up connections for each other. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
  superuser,
} from "../harness/harness.ts";

const scope = new Scope();
const databases = Array.from({ length: 10 }, (_, at) => `tenant${at}`);
const users = Array.from({ length: 20 }, (_, at) => `user${at}`);
/** max_connections, less superuser_reserved_connections. */
const SLOTS = 6;
let server: Postgres;

beforeAll(async () => {
  server = await Postgres.create(scope, { settings: { max_connections: "9" } });
  await server.sql("CREATE ROLE app LOGIN; CREATE ROLE limited LOGIN CONNECTION LIMIT 1");
  await server.sql("CREATE ROLE few LOGIN CONNECTION LIMIT 3");
  await server.sql(users.map((user) => `CREATE ROLE ${user} LOGIN`).join(";"));
  for (const name of databases) await server.sql(`CREATE DATABASE ${name}`);
}, 300_000);
afterAll(() => scope.close());

async function withPgpool(body: (login: Login) => Promise<void>): Promise<void> {
  await using own = new Scope();
  const config = { pool_mode: "transaction" };
  const pgpool = await Pgpool.create(own, { backends: [server], config });
  await pgpool.untilServing();
  await body((user, database) => RawClient.login(pgpool.tcp, { user, database }, 30_000));
}

type Login = (user: string, database: string) => Promise<RawClient>;
const pidOf = (client: RawClient) => client.rows(`SELECT ${serverPid}`);

test("a client can visit more databases than the server has connections", () =>
  withPgpool(async (login) => {
    const staying = await login("app", "test");
    for (const name of [...databases, ...databases]) {
      const client = await login("app", name);
      expect(await client.rows("SELECT current_database() AS name")).toEqual([{ name }]);
      await client.terminate();
    }
    expect(await staying.rows("SELECT current_database() AS name")).toEqual([{ name: "test" }]);
    await staying.terminate();
  }));

test("pools without clients yield before the last connection of a connected client", () =>
  withPgpool(async (login) => {
    const staying = await login("app", "test");
    // With one database and no statements, catalog scans cannot occupy all other connections.
    for (const user of users) await (await login(user, "test")).terminate();
    expect(await server.sql("SELECT FROM pg_stat_activity WHERE usename = 'app'")).toHaveLength(1);
    await staying.terminate();
  }));

test("the limit of a role closes only that role's connections", () =>
  withPgpool(async (login) => {
    const visit = async (user: string, database: string) =>
      (await login(user, database)).during(pidOf);
    const pid = await visit("app", "test");
    // The scan of the catalogs may still use the role's only connection.
    for (const name of databases.slice(0, 3))
      await eventually(async () => (await visit("limited", name).catch(() => [])).length === 1);
    expect(await visit("app", "test")).toEqual(pid);
  }));

test("more users than the server has connections stay connected, and all are served", () =>
  withPgpool(async (login) => {
    const clients: RawClient[] = [];
    for (const user of users) clients.push(await login(user, "test"));
    const names = await Promise.all(clients.map((each) => each.rows("SELECT user::text AS name")));
    expect(names.flat()).toEqual(users.map((name) => ({ name })));
  }));

test("a pool that has lost its last connection gets one from a busy pool", () =>
  withPgpool(async (login) => {
    const quiet = await login("user0", "test");
    const busy = await Promise.all(Array.from({ length: 2 * SLOTS }, () => login("app", "test")));
    let isDone = false;
    const load = busy.map(async (client) => {
      while (!isDone) await client.rows("SELECT pg_sleep(0.02)");
    });
    const held = () => server.sql("SELECT 1 FROM pg_stat_activity WHERE usename = 'user0'");
    await eventually(held, (rows) => rows.length === 0);
    expect(await quiet.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    isDone = true;
    await Promise.all(load);
  }));

test.each([
  ["the server", "app", SLOTS],
  ["a role", "few", 3],
])("a pgpool releases idle connections for another when %s is full", (_, user, limit) =>
  withPgpool((first) =>
    withPgpool(async (second) => {
      const burst = await Promise.all(Array.from({ length: limit }, () => first(user, "test")));
      await Promise.all(burst.map((each) => each.rows("SELECT pg_sleep(0.5)")));
      const late = await Promise.all([second(user, "test"), second(user, "test")]);
      for (const client of late) expect(await client.rows("BEGIN; SELECT 1")).toHaveLength(1);
    }),
  ),
);

test("a login that the server refuses before authentication closes no connection", () =>
  withPgpool(async (login) => {
    const client = await login("app", "test");
    const pid = await pidOf(client);
    const admins: RawClient[] = [];
    const admin = () =>
      RawClient.login(
        { host: "127.0.0.1", port: server.port },
        { user: superuser, database: "test" },
      ).catch(() => undefined);
    for (let next = await admin(); next; next = await admin()) admins.push(next);
    await expect(login("nobody", "test")).rejects.toThrow(/too many clients/);
    await Promise.all(admins.map((each) => each.terminate()));
    expect(await pidOf(client)).toEqual(pid);
  }));
