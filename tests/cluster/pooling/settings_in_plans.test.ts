/** A cached plan must not carry one client's setting to another. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { untilUninspected } from "../harness/code_scan.ts";
import { gatherResult, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;
let databases = 0;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all", timezone: "UTC" } });
  await server.sql("CREATE ROLE a; CREATE ROLE b");
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** Two clients share one connection to a new database, whose code pgpool has scanned. */
async function withClients(schema: string, body: (a: RawClient, b: RawClient) => Promise<void>) {
  const login = { user: "postgres", database: `d${++databases}` };
  await server.sql(`CREATE DATABASE ${login.database}`);
  await server.sql(`CREATE TABLE t (); ${schema}`, login.database);
  await RawClient.session(pgpool.tcp, login, (a) =>
    RawClient.session(pgpool.tcp, login, async (b) => {
      await untilUninspected(server, async () => {
        for (const sql of ["TABLE t", "TABLE t", "SELECT"]) await a.rows(sql);
      });
      await body(a, b);
    }),
  );
}

/** Executes the client's prepared statement, after preparing `sql` if given. */
async function run(client: RawClient, sql?: string) {
  client.send(...(sql === undefined ? [] : [parse("s", sql)]), bind("s"), execute(), sync);
  return gatherResult(await client.until("Z")).rows[0]?.[0];
}

const plpgsql = (value: string) =>
  `CREATE FUNCTION cached() RETURNS text STABLE LANGUAGE plpgsql AS $$BEGIN RETURN ${value}; END$$`;
const immutable = (value: string) =>
  `CREATE FUNCTION inner_value() RETURNS text STABLE LANGUAGE sql AS $$SELECT ${value}$$;
   CREATE FUNCTION folded() RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT inner_value()';
   ${plpgsql("folded()")}`;
const tenant = immutable("current_setting('app.' || 'tenant')");
const hour = immutable("to_char(to_timestamp(0), 'FMHH24')");
const offset = "(-date_part('epoch', '1970-01-01'::timestamptz) / 3600)::int";
const setter = `CREATE FUNCTION enter(text) RETURNS text RETURN set_config('app.tenant', $1, true)`;
const localSetter = `CREATE FUNCTION apply(text, text) RETURNS text LANGUAGE sql AS 'SELECT set_config($1, $2, true)'`;
const unrelated = "CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN $1 * 2";
const stable = `${plpgsql("current_setting('app.tenant')")}; ${setter}`;

test.each([
  ["a local tenant in PL/pgSQL", tenant, "SET LOCAL app.tenant = ?", "cached", "ab"],
  ["a tenant set by a function", `${tenant}; ${setter}`, "SELECT enter(?)", "cached", "ab"],
  ["a role", immutable("current_user::text"), "SET LOCAL ROLE ?", "cached", "ab"],
  [
    "a role's membership",
    immutable("CASE WHEN pg_has_role('a', 'member') THEN 'a' ELSE 'b' END"),
    "SET LOCAL ROLE ?",
    "cached",
    "ab",
  ],
  [
    "application_name",
    immutable("current_setting('application_name')"),
    "SET application_name = ?",
    "cached",
    "ab",
  ],
  [
    "a time zone with a computed name",
    `${hour}; ${localSetter}`,
    "SELECT apply('TimeZone', ?)",
    "cached",
    "12",
  ],
  ["a local time zone", hour, "SELECT set_config('timezone', ?, true)", "cached", "12"],
  ["the time zone of a literal", plpgsql(offset), "SET timezone = ?", "cached", "12"],
])("%s does not reach another client", (_, schema, set, name, values) =>
  withClients(schema, async (...clients) => {
    // Enough rounds for generic plans and the fast path.
    for (let round = 0; round < 8; round++) {
      for (const [i, client] of clients.entries()) {
        await client.rows("BEGIN");
        await client.rows(set.replace("?", `'${values[i]}'`));
        expect(await run(client, round === 0 ? `SELECT ${name}()` : undefined)).toBe(values[i]);
        await client.rows("COMMIT");
      }
    }
  }),
);

test.each([
  ["a tenant", tenant, "SET app.tenant = ?"],
  ["a role", immutable("current_user::text"), "SET ROLE ?"],
])(
  "%s does not reach another client through a function that is not scanned yet",
  (_, schema, set) =>
    withClients("", async (a, b) => {
      const view = "CREATE VIEW v AS SELECT cached(); GRANT SELECT ON v TO PUBLIC";
      await server.sql(`${schema}; ${view}`, `d${databases}`);
      for (const [name, client] of Object.entries({ a, b })) {
        await client.rows("BEGIN");
        await client.rows(set.replace("?", name));
        expect(await run(client, "TABLE v")).toBe(name);
        await client.rows("COMMIT");
      }
      expect([await run(a), await run(b)]).toEqual(["a", "b"]);
    }),
);

test.each([
  ["a view", "CREATE VIEW v AS SELECT set_config('TimeZone', '2', true)"],
  [
    "a function",
    `CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS 'BEGIN SET LOCAL TIME ZONE 2; RETURN 1; END';
     CREATE VIEW v AS SELECT f()`,
  ],
])("a local time zone set by %s does not reach another client's literal", (_, schema) =>
  withClients(schema, async (a, b) => {
    expect(await run(b, `SELECT ${offset}`)).toBe("0");
    for (let round = 0; round < 6; round++) await run(b);
    // The server reports no parameter that is restored before the Sync.
    a.send(parse("", "TABLE v"), bind(""), execute());
    expect(await run(a, `SELECT ${offset}`)).toBeDefined();
    expect(await run(b)).toBe("0");
  }),
);

test.each([
  ["a SET clause", "SET timezone = 2", "NULL"],
  ["a computed name", "", "PERFORM set_config(lower('TimeZone'), '2', true)"],
])("a time zone set through %s does not reach another client's function call", (_, clause, set) =>
  withClients(
    `${plpgsql(offset)}; CREATE FUNCTION shifted() RETURNS text LANGUAGE plpgsql ${clause}
       AS $$BEGIN ${set}; RETURN cached(); END$$`,
    async (a, b) => {
      // The inspection after a function's first call would hide the leak.
      for (const client of [a, b, a, b]) await client.rows("SELECT shifted(), cached() LIMIT 0");
      expect(await a.rows("SELECT shifted()")).toEqual([{ shifted: "2" }]);
      expect(await b.rows("SELECT cached()")).toEqual([{ cached: "0" }]);
    },
  ),
);

const parseTime = "extract(epoch FROM timestamptz 'now')";

test.each([
  ["a function", plpgsql(parseTime), "SELECT cached()"],
  ["a view's function", `${plpgsql(parseTime)}; CREATE VIEW v AS SELECT cached()`, "TABLE v"],
  [
    "a trigger",
    `CREATE TABLE stamps (at numeric); CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql
       AS $$BEGIN NEW.at := ${parseTime}; RETURN NEW; END$$;
     CREATE TRIGGER stamp BEFORE INSERT ON stamps FOR EACH ROW EXECUTE FUNCTION stamp()`,
    "INSERT INTO stamps VALUES (0) RETURNING at",
  ],
])("the value of 'now' in %s does not reach another client", (_, schema, sql) =>
  withClients(schema, async (...clients) => {
    let last = 0;
    for (let round = 0; round < 25; round++) {
      for (const client of clients) {
        const time = Number(Object.values((await client.rows(sql))[0] ?? {})[0]);
        expect(time).toBeGreaterThan(last);
        last = time;
      }
    }
  }),
);

test.each([
  ["an unused function with 'now'", plpgsql(parseTime), "SET application_name = ?", "ab"],
  ["equal settings", immutable("'constant'"), "SET app.tenant = ?", "aa"],
  ["no IMMUTABLE function", stable, "SET application_name = ?", "ab"],
  ["local tenants and no IMMUTABLE function", stable, "BEGIN; SET LOCAL app.tenant = ?; END", "ab"],
  ["local roles", unrelated, "BEGIN; SET LOCAL ROLE ?; END", "ab"],
  ["local tenants", `${stable}; ${unrelated}`, "BEGIN; SET LOCAL app.tenant = ?; END", "ab"],
  ["another work_mem", unrelated, "SET work_mem = 10?", "12"],
  ["another time zone and no code", "", "SET timezone = ?", "12"],
])("clients share plans with %s", (_, schema, set, values) =>
  withClients(schema, async (...clients) => {
    const readAll = async () => {
      for (const client of clients) await client.rows("TABLE t");
    };
    const setAll = async () => {
      for (const [i, client] of clients.entries())
        await client.rows(set.replace("?", `${values[i]}`));
    };
    await setAll();
    await untilUninspected(server, async () => {
      if (set.includes("LOCAL")) await setAll();
      await readAll();
      await readAll();
    });
  }),
);

test.each(["SET LOCAL ROLE", "SET ROLE"])(
  "%s does not get another role's plan with an inlined function",
  (set) =>
    withClients(
      `CREATE FUNCTION secret() RETURNS text STABLE LANGUAGE sql AS $$SELECT 'key'$$;
     REVOKE ALL ON FUNCTION secret FROM PUBLIC`,
      async (owner, guest) => {
        for (let round = 0; round < 4; round++) {
          const sql = round === 0 ? "SELECT secret()" : undefined;
          for (let n = 0; n < 3; n++)
            expect(await run(owner, n === 0 ? sql : undefined)).toBe("key");
          await guest.rows(`BEGIN; ${set} b`);
          expect(await run(guest, sql)).toBeUndefined();
          await guest.rows("ROLLBACK");
        }
      },
    ),
);

test("a temporary table from a function hides the table of a shared statement at once", () =>
  withClients(
    `CREATE TABLE items AS SELECT 'permanent' AS v;
     CREATE FUNCTION stage() RETURNS void LANGUAGE plpgsql AS
       $$BEGIN CREATE TEMP TABLE items ON COMMIT DROP AS SELECT 'temporary' AS v; END$$`,
    async (a, b) => {
      const runThrice = async (client: RawClient) => [
        await run(client, "SELECT v || '' FROM items"),
        await run(client),
        await run(client),
      ];
      await b.rows("SELECT stage()");
      expect(await runThrice(a)).toEqual(Array(3).fill("permanent"));
      await b.rows("BEGIN; SELECT stage()");
      expect(await runThrice(b)).toEqual(Array(3).fill("temporary"));
      await b.rows("COMMIT");
    },
  ));
