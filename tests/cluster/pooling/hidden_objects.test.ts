/** PostgreSQL does not parse a prepared statement again when a new object hides one that it uses. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { login } from "../harness/one_connection.ts";

const scope = new Scope();
let primary: Postgres;
let standby: Postgres;
/** The catalogs are polled every ten seconds. */
const polled = { deadlineMs: 40_000 };

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE TABLE t AS SELECT n AS a FROM generate_series(1, 5000) n;
    CREATE UNIQUE INDEX ON t (a); ANALYZE t`);
  await primary.sql("CREATE DATABASE tenants");
  await primary.sql(
    "CREATE SCHEMA postgres; CREATE TABLE public.t AS SELECT 'old' AS a",
    "tenants",
  );
  standby = await primary.createSynchronousStandby();
}, 120_000);
afterAll(() => scope.close());

/** The last server gets all reads. */
async function serve(...servers: Postgres[]): Promise<Pgpool> {
  const pgpool = await Pgpool.create(scope, {
    backends: servers.map(({ host, port }, i) => ({ host, port, weight: i + 2 - servers.length })),
    config: {
      ...defaultChecks,
      pool_mode: "transaction",
      default_pool_size: 1,
      auto_prepare: "on",
      track_statements: "on",
    },
  });
  await pgpool.untilServing();
  return pgpool;
}

test.concurrent("a standby that gets all statements notices a new overload", async () => {
  const pgpool = await serve(primary, standby);
  await RawClient.session(pgpool.tcp, login, async (client) => {
    const rounded = async () =>
      (await client.extended("SELECT round(a) FROM t WHERE a = $1", [1])).rows[0]?.[0];
    await eventually(async () => {
      for (let i = 0; i < 20; i++) await rounded();
      const statements = await client.rows("SHOW pool_statements");
      return statements.some((each) => Number(each["prepared_calls"]) > 20);
    });
    await primary.sql("CREATE FUNCTION round(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT 7'");
    expect(await eventually(rounded, (value) => value !== "1", polled)).toBe("7");
  });
}, 120_000);

test.concurrent("every execution of a new client sees a table that hides another", async () => {
  const pgpool = await serve(primary);
  // The computed column does not show its table.
  const lastOfThree = () =>
    RawClient.session(pgpool.tcp, { ...login, database: "tenants" }, async (client) => {
      client.send(parse("s", "SELECT a || '' FROM t"));
      let value: string | undefined;
      for (let i = 0; i < 3; i++) {
        client.send(bind("s"), execute(), sync);
        value = (await client.until("Z"))
          .find(({ type }) => type === "D")
          ?.body.toString("utf8", 6);
      }
      return value;
    });
  for (let i = 0; i < 20; i++) expect(await lastOfThree()).toBe("old");
  await primary.sql("CREATE TABLE postgres.t AS SELECT 'new' AS a", "tenants");
  expect(await eventually(lastOfThree, (value) => value !== "old", polled)).toBe("new");
}, 120_000);
