/** A full server: pools close each other's idle connections. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope, serverPid } from "../harness/harness.ts";

const scope = new Scope();
const databases = Array.from({ length: 10 }, (_, at) => `tenant${at}`);
let server: Postgres;

beforeAll(async () => {
  server = await Postgres.create(scope, { settings: { max_connections: "9" } });
  await server.sql("CREATE ROLE app LOGIN; CREATE ROLE limited LOGIN CONNECTION LIMIT 1");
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
    const pid = await pidOf(staying);
    for (const name of [...databases, ...databases]) {
      const client = await login("app", name);
      expect(await client.rows("SELECT current_database() AS name")).toEqual([{ name }]);
      await client.terminate();
    }
    expect(await pidOf(staying)).toEqual(pid);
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
