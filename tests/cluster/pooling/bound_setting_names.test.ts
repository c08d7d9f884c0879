/** set_config() with the setting name in a parameter, under transaction pooling. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const setConfig = "SELECT set_config($1, $2, false)";
let scope: Scope;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  pgpool = await Pgpool.create(scope, {
    backends: [await Postgres.create(scope)],
    config: { pool_mode: "transaction", default_pool_size: 1, query_wait_timeout: 10 },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const connect = () => RawClient.login(pgpool.tcp, { user: "postgres", database: "test" });
const show = async (client: RawClient, name: string) =>
  (await client.query(`SELECT coalesce(current_setting('${name}', true), '')`)).rows[0]?.[0];

test.each([
  [setConfig, "App.Tenant", "7", ""],
  ["SELECT set_config($1::varchar, $2, false)", "work_mem", "9MB", "4MB"],
  ["SELECT set_config($1::text, $2, false)", "role", "pg_monitor", "none"],
])("%s of %s follows its client without pinning it", async (sql, name, value, initial) => {
  const [client, other] = [await connect(), await connect()];
  await client.extended(sql, [name, value]);
  expect([await show(other, name), await show(client, name)]).toEqual([initial, value]);
  await Promise.all([client.terminate(), other.terminate()]);
});

test("each Bind of a prepared statement has its own name", async () => {
  const [client, other] = [await connect(), await connect()];
  client.send(parse("set", "SELECT $1::text, set_config($3, $2, false)"));
  const names = ["app.a", "app.b", "app.c", "app.d"];
  for (const name of names) {
    client.send(bind("set", [null, name, name]), execute(), sync);
    await client.until("Z");
  }
  for (const name of names)
    expect([await show(other, name), await show(client, name)]).toEqual(["", name]);
  await Promise.all([client.terminate(), other.terminate()]);
});

test.each([
  ["EXECUTE set('app.x', '1')", []],
  ["SELECT set_config($1::varchar(5), '1', false)", ["app.xyz"]],
])("%s pins its client", async (sql, values) => {
  const client = await connect();
  client.send(parse("set", setConfig), sync);
  await client.until("Z");
  await client.extended(sql, [...values]);
  expect(await show(client, "app.x")).toBe("1");
  expect(JSON.stringify(await client.rows("SHOW pool_clients"))).toContain("computed name");
  await client.terminate();
});
