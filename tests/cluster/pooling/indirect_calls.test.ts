/** A stateful operator, cast, domain or row function affects the statements that can run it, and no others. */
import { beforeAll, expect, test } from "bun:test";
import { eventually, RawClient } from "../harness/harness.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({});

const stateful = (signature: string, type: string, result: string) =>
  `CREATE FUNCTION ${signature} RETURNS ${type} LANGUAGE plpgsql AS
    $$BEGIN PERFORM set_config('app.tenant', '7', false); RETURN ${result}; END$$`;
const calling = (name: string, code: string) =>
  `CREATE FUNCTION ${name}() RETURNS void LANGUAGE plpgsql AS $$BEGIN ${code}; END$$`;

beforeAll(async () => {
  await servers.primary.sql(`CREATE TABLE plain (n int); INSERT INTO plain VALUES (1);
    ${stateful("op(int, int)", "bool", "true")}; CREATE OPERATOR ## (function = op, leftarg = int, rightarg = int);
    CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE moods AS SELECT 'ok'::mood AS m;
    ${stateful("is_mood(mood, int)", "bool", "true")}; CREATE OPERATOR = (function = is_mood, leftarg = mood, rightarg = int);
    CREATE TYPE size AS ENUM ('s'); CREATE TABLE sizes AS SELECT ARRAY['s'::size] AS s;
    ${stateful("to_int(size)", "int", "1")}; CREATE CAST (size AS int) WITH FUNCTION to_int AS IMPLICIT;
    CREATE FUNCTION smallest() RETURNS size LANGUAGE sql AS $$SELECT 's'::size$$;
    ${stateful("is_valid(int)", "bool", "true")}; CREATE DOMAIN checked int CHECK (is_valid(VALUE));
    CREATE DOMAIN derived checked; CREATE TYPE pair AS (c derived); CREATE TABLE pairs (p pair[]);
    CREATE FUNCTION take(checked) RETURNS int LANGUAGE sql AS 'SELECT $1::int';
    CREATE VIEW coercing AS SELECT n::checked::int FROM plain;
    ${stateful("label(plain)", "int", "1")};
    ${calling("with_operator", "PERFORM 1##2")}; ${calling("with_field", "PERFORM p.label FROM plain AS p")};
    ${calling("with_variable", "DECLARE v Derived := 1; BEGIN END")};
    ${calling("with_computed_type", "EXECUTE format('SELECT 1::%I', reverse('dekcehc'))")};
    CREATE FUNCTION assign(text) RETURNS text LANGUAGE sql AS $$SELECT set_config($1, '7', false)$$;
    CREATE OPERATOR #~ (function = assign, rightarg = text);
    CREATE PROCEDURE idle() LANGUAGE sql AS 'SELECT 1';
    ${calling("unrelated", "UPDATE plain SET n = n::int + 0 WHERE n = 1")}`);
});

const session = <T>(body: (client: RawClient) => Promise<T>) =>
  RawClient.session(servers.pgpool.tcp, login, body);

async function causesWork(client: RawClient, sql: string): Promise<boolean> {
  const totals = async () => {
    await client.rows("SELECT 1"); // waits for the last probe
    const [{ inspections, probes } = {}] = await client.rows("SHOW pool_isolation");
    return `${inspections} ${probes}`;
  };
  const before = await totals();
  await client.rows(sql);
  return (await totals()) !== before;
}

const untilScanned = (client: RawClient) =>
  eventually(
    () => causesWork(client, "SELECT unrelated()"),
    (found) => !found,
  );

const tenant = "SELECT coalesce(current_setting('app.tenant', true), '') AS tenant";

async function expectNoLeak(client: RawClient, sql: string) {
  await session(async (other) => {
    // The repetitions reach the fast path.
    for (let round = 0; round < 3; round++) {
      for (const each of ["RESET app.tenant", "SELECT 1", "SELECT 1", sql]) await client.rows(each);
      expect(await other.rows(tenant)).toEqual([{ tenant: "" }]);
      expect(await client.rows(tenant)).toEqual([{ tenant: "7" }]);
    }
  });
}

test.each([
  "SELECT 1 ## 2",
  "SELECT 1 OPERATOR(public.##) ANY (SELECT 2)",
  "BEGIN; INSERT INTO plain SELECT 1 WHERE NOT 1 ## 2; COMMIT",
  "SELECT with_operator()",
  "SELECT CASE m WHEN 1 THEN 1 END FROM moods",
  "SELECT s[1] + 1 FROM sizes",
  "SELECT smallest() + 1",
  "SELECT 1::checked",
  `INSERT INTO pairs VALUES ('{"(1)"}')`,
  "SELECT take(1)",
  "SELECT * FROM coercing",
  "SELECT 1; SELECT * FROM coercing",
  "SELECT with_variable()",
  "SELECT with_computed_type()",
  "SELECT p.label FROM plain AS p",
  "SELECT with_field()",
])("a setting made by %s does not leak", (sql) =>
  session(async (client) => {
    await untilScanned(client);
    await expectNoLeak(client, sql);
  }),
);

test("an operator that sets a computed name pins the client", () =>
  session(async (client) => {
    await untilScanned(client);
    await client.rows("SELECT #~ 'app.computed'");
    expect(await client.rows("SELECT current_setting('app.computed') AS value")).toEqual([
      { value: "7" },
    ]);
    expect((await client.rows("SHOW pool_server_pools"))[0]?.["in_use"]).toBe("1");
  }));

test.each([
  "SELECT p.n::text FROM plain AS p WHERE n = 1",
  "INSERT INTO plain SELECT 1 WHERE false",
  "BEGIN; UPDATE plain SET n = 1; COMMIT",
  "SELECT * FROM pairs",
  "CALL idle()",
])("%s needs no probe", (sql) =>
  session(async (client) => {
    await untilScanned(client);
    expect(await causesWork(client, sql)).toBe(false);
  }),
);

test.each([
  [
    "a new column of a domain",
    "ALTER TABLE later ADD c checked",
    "INSERT INTO later VALUES (1, 1)",
  ],
  [
    "a renamed table",
    "ALTER TABLE pairs RENAME TO renamed",
    `INSERT INTO renamed VALUES ('{"(1)"}')`,
  ],
  [
    "an implicit cast of built-in types",
    `${stateful("to_date(int)", "date", "now()")}; CREATE CAST (int AS date) WITH FUNCTION to_date(int) AS IMPLICIT`,
    "SELECT isfinite(n) FROM plain",
  ],
])("%s is noticed", (_, ddl, sql) =>
  session(async (client) => {
    await client.rows("CREATE TABLE IF NOT EXISTS later (n int)");
    await untilScanned(client);
    await client.rows(ddl);
    await expectNoLeak(client, sql);
  }),
);
