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

const ownRows = (tenant: number) => [[`${tenant}`]];

const roundOf =
  (clients: readonly RawClient[], tenancy: Tenancy, rowsFor = ownRows) =>
  async () => {
    for (const [i, client] of clients.entries()) {
      const [before, after] = tenancy(i + 1);
      for (const each of before) await client.rows(each);
      expect(await rowsOf(client, sql, "7")).toEqual(rowsFor(i + 1));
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

  test.each([
    [
      "a built-in function that is declared again",
      "tenant = setting('app.tenant')::int",
      "CREATE FUNCTION setting(text) RETURNS text LANGUAGE internal IMMUTABLE STRICT AS 'show_config_by_name'",
    ],
    [
      "an operator of an extension",
      "tenant = wrapper()",
      `CREATE FUNCTION member(int) RETURNS int IMMUTABLE LANGUAGE plpgsql
        AS $$BEGIN RETURN current_setting('app.tenant'); END$$;
      CREATE EXTENSION tcn; ALTER EXTENSION tcn ADD FUNCTION member;
      CREATE OPERATOR ### (rightarg = int, function = member);
      CREATE FUNCTION wrapper() RETURNS int STABLE LANGUAGE sql AS 'SELECT ### 1'`,
    ],
  ])("nor does %s", async (_, policy, functions) => {
    await using scope = new Scope();
    const { clients } = await setUp(
      scope,
      "true",
      `${functions}; ALTER POLICY own ON notes USING (${policy})`,
    );
    for (let i = 0; i < 40; i++) await roundOf(clients, tenancy)();
  });

  test("nor does one that a policy starts to call in the same migration", async () => {
    await using scope = new Scope();
    const { clients, migrate } = await setUp(scope, bySetting);
    const round = roundOf(clients, tenancy);
    await untilShared(clients[0] as RawClient, clients.length, round);
    await migrate(
      `ALTER FUNCTION tenant IMMUTABLE; ALTER POLICY own ON notes USING (${byFunction})`,
    );
    for (let i = 0; i < 30; i++) await round();
    expect(servers.primary.log()).not.toContain("there is no transaction in progress");
  });

  test("nor does a new one, in a table that had no row security", async () => {
    await using scope = new Scope();
    const { clients, migrate } = await setUp(
      scope,
      "true",
      "DROP POLICY own ON notes; DROP FUNCTION tenant; ALTER TABLE notes DISABLE ROW LEVEL SECURITY",
    );
    const everyTenant = () => TENANTS.map((n) => [`${n}`]);
    await untilShared(
      clients[0] as RawClient,
      clients.length,
      roundOf(clients, tenancy, everyTenant),
    );
    await migrate(`${tenantFunction("IMMUTABLE")}; CREATE POLICY own ON notes USING (${byFunction});
      ALTER TABLE notes ENABLE ROW LEVEL SECURITY`);
    for (let i = 0; i < 30; i++) await roundOf(clients, tenancy)();
  });
});

test("a transaction that visits several tenants notices a function that changes meanwhile", async () => {
  await using scope = new Scope();
  const { clients, migrate } = await setUp(scope, byFunction);
  const client = clients[0] as RawClient;
  const visitAll = roundOf([client, client, client], (n) => [[`SET LOCAL app.tenant = ${n}`], []]);
  await client.rows("SET ROLE tenant1");
  await untilShared(client, 1, roundOf([client], tenancies["a local setting"] as Tenancy));
  await client.rows("BEGIN");
  await visitAll();
  await migrate("SELECT txid_current()");
  await migrate(tenantFunction("IMMUTABLE"));
  for (let i = 0; i < 5; i++) await visitAll();
  await client.rows("COMMIT");
});

describe("with a tenant that has most of the rows", () => {
  const skewed = `CREATE TABLE events AS SELECT n AS id, n % 5000 AS kind,
      CASE WHEN n > 50000 THEN 1 ELSE 2 + n % 2000 END AS tenant FROM generate_series(1, 300000) n;
    CREATE INDEX ON events (id); CREATE INDEX ON events (kind); CREATE INDEX ON events (tenant);
    ALTER TABLE events ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON events USING (${bySetting});
    GRANT ALL ON events TO PUBLIC; ANALYZE events;
    CREATE FUNCTION latest() RETURNS SETOF events STABLE LANGUAGE plpgsql
      AS 'BEGIN RETURN QUERY SELECT * FROM events ORDER BY id DESC LIMIT 5; END'`;

  test.each([
    ["a named statement", "SELECT * FROM events ORDER BY id DESC LIMIT 5", "latest"],
    ["a function", "SELECT * FROM latest()", ""],
  ])("%s is planned for each session's tenant", async (_, text, name) => {
    await using scope = new Scope();
    const { clients } = await setUp(scope, "true", skewed);
    for (const [i, client] of clients.entries())
      await client.rows(`SET ROLE tenant1; SET app.tenant = ${i + 1}`);
    const fetched = async (client: RawClient) =>
      Number(
        (
          await client.rows(
            "SELECT pg_stat_get_xact_tuples_fetched('events'::regclass) + pg_stat_get_xact_tuples_fetched('events_id_idx'::regclass) AS n",
          )
        )[0]?.["n"],
      );
    for (let round = 0; round < 10; round++)
      for (const client of clients) {
        await client.rows("BEGIN");
        const before = await fetched(client);
        if (round === 0 || name === "") client.send(parse(name, text));
        client.send(bind(name, []), execute(), sync);
        expect(gatherResult(await client.until("Z")).rows).toHaveLength(5);
        expect((await fetched(client)) - before).toBeLessThan(1000);
        await client.rows("COMMIT");
      }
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
