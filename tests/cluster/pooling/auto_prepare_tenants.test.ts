/** Under `auto_prepare`, tenants share plans, and none gets another's rows or plan constants. */
import { describe, expect, test } from "bun:test";
import { eventually, gatherResult, RawClient, Scope } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ auto_prepare: "on" });
const TENANTS = [1, 2, 3];
let databases = 0;

const tenantFunction = (volatility: string) => `CREATE OR REPLACE FUNCTION tenant() RETURNS int
  ${volatility} LANGUAGE sql AS $$SELECT (SELECT current_setting('app.tenant'))::int$$`;
const bySetting = "tenant = current_setting('app.tenant')::int";
const byFunction = "tenant = tenant()";
const byRole = "'tenant' || tenant = current_user";
const sql = "SELECT tenant FROM notes WHERE id = $1";

/** A new database in which each tenant has a note with each ID, and a client for each tenant. */
async function setUp(scope: Scope, policy: string, more = "") {
  const database = `d${++databases}`;
  const { primary, pgpool } = servers;
  if (databases === 1) await primary.sql(TENANTS.map((n) => `CREATE ROLE tenant${n};`).join(""));
  await primary.sql(`CREATE DATABASE ${database}`);
  const migrate = (text: string) => primary.sql(text, database);
  await migrate(`CREATE TABLE notes AS SELECT id, tenant, timestamptz '2020-01-01Z' AS at
      FROM generate_series(1, 2000) id, generate_series(1, ${TENANTS.length}) tenant;
    ALTER TABLE notes ADD PRIMARY KEY (id, tenant), ENABLE ROW LEVEL SECURITY; ANALYZE notes;
    GRANT ALL ON notes TO PUBLIC; ${tenantFunction("STABLE")};
    CREATE POLICY own ON notes USING (${policy}); ${more}`);
  const clients = await Promise.all(
    TENANTS.map(() => RawClient.login(pgpool.tcp, { user: "postgres", database })),
  );
  for (const client of clients) scope.defer(() => client.destroy());
  return { clients, migrate };
}

async function rowsOf(client: RawClient, text: string, value: string) {
  client.send(parse("", text), bind("", [value]), execute(), sync);
  const { rows, errors } = gatherResult(await client.until("Z"));
  expect(errors).toEqual([]);
  return rows;
}

/** Repeats the round until generic plans have served that many of its statements in a row. */
async function untilShared(client: RawClient, count: number, round: () => Promise<void>) {
  const genericPlans = async () => {
    const [row] = await client.rows(`SELECT coalesce(sum(generic_plans), 0) AS n
      FROM pg_prepared_statements WHERE statement ~ '^SELECT tenant FROM notes'`);
    return Number(row?.["n"]);
  };
  const gain = async () => {
    const before = await genericPlans();
    for (let i = 0; i < 4; i++) await round();
    return (await genericPlans()) - before;
  };
  await eventually(gain, (plans) => plans >= 4 * count, { what: "shared generic plans" });
}

/** The statements before and after a tenant's request. */
type Tenancy = (tenant: number) => [before: string[], after: string[]];
const tenancies: Record<string, Tenancy> = {
  "a local setting": (n) => [
    ["SET ROLE tenant1", "BEGIN", `SELECT set_config('app.tenant', '${n}', true)`],
    ["COMMIT"],
  ],
  "a session setting": (n) => [["SET ROLE tenant1", `SET app.tenant = ${n}`], []],
  "a local role and setting": (n) => [
    ["BEGIN", "SET LOCAL ROLE tenant1", `SET LOCAL app.tenant = ${n}`],
    ["COMMIT"],
  ],
};

const roundOf = (clients: readonly RawClient[], tenancy: Tenancy) => async () => {
  for (const [i, client] of clients.entries()) {
    const [before, after] = tenancy(i + 1);
    for (const each of before) await client.rows(each);
    expect(await rowsOf(client, sql, "7")).toEqual([[`${i + 1}`]]);
    for (const each of after) await client.rows(each);
  }
};

describe.each(Object.entries(tenancies))("with %s", (_, tenancy) => {
  test.each([bySetting, byFunction])("tenants share a plan for the policy %s", async (policy) => {
    await using scope = new Scope();
    const { clients } = await setUp(scope, policy);
    await untilShared(clients[0] as RawClient, clients.length, roundOf(clients, tenancy));
  });

  test("a function that becomes IMMUTABLE on the server embeds no tenant in a shared plan", async () => {
    await using scope = new Scope();
    const { clients, migrate } = await setUp(scope, byFunction);
    const round = roundOf(clients, tenancy);
    await untilShared(clients[0] as RawClient, clients.length, round);
    await migrate(tenantFunction("IMMUTABLE"));
    for (let i = 0; i < 30; i++) await round();
  });
});

test("a plan is checked with a tenant that set_config() gets as a parameter", async () => {
  await using scope = new Scope();
  const { clients } = await setUp(scope, bySetting);
  for (const client of clients) await client.rows("SET ROLE tenant1");
  const round = (text: string) => async () => {
    for (const [i, client] of clients.entries()) {
      await client.rows("BEGIN");
      await rowsOf(client, "SELECT set_config('app.tenant', $1, true)", `${i + 1}`);
      expect(await rowsOf(client, text, "7")).toEqual([[`${i + 1}`]]);
      await client.rows("COMMIT");
    }
  };
  // The second statement is checked when set_config() already takes the fast path.
  for (const text of [sql, `${sql} AND at IS NOT NULL`])
    await untilShared(clients[0] as RawClient, clients.length, round(`${text} AND tenant <> 0`));
  expect(servers.primary.log()).not.toContain('invalid input syntax for type integer: ""');
});

test.each<[string, Tenancy]>([
  ["SET ROLE", (n) => [[`SET ROLE tenant${n}`], []]],
  ["SET LOCAL ROLE", (n) => [["BEGIN", `SET LOCAL ROLE tenant${n}`], ["COMMIT"]]],
])("with %s, each role has its own rows", async (_, tenancy) => {
  await using scope = new Scope();
  const { clients } = await setUp(scope, byRole);
  await untilShared(clients[0] as RawClient, clients.length, roundOf(clients, tenancy));
});

test("a function that sets TimeZone affects only the transactions that call it", async () => {
  await using scope = new Scope();
  const { clients } = await setUp(
    scope,
    "true",
    `CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$SELECT set_config('TimeZone', $1, true)$$`,
  );
  const [plain, traveler] = clients as [RawClient, RawClient];
  for (const client of clients) await client.rows("SET TimeZone = UTC");
  const text = `${sql} AND tenant = 1 AND at = timestamptz '2020-01-01'`;
  await untilShared(plain, 1, async () => {
    await traveler.rows("BEGIN");
    await traveler.rows("SELECT enter('Asia/Tokyo')");
    expect(await rowsOf(traveler, text, "7")).toEqual([]);
    await traveler.rows("COMMIT");
    expect(await rowsOf(plain, text, "7")).toEqual([["1"]]);
  });
});
