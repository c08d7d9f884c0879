/** A dynamic query with an arbitrary SQL fragment is followed by a probe for session state. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql(`CREATE ROLE guest; CREATE EXTENSION pg_trgm; CREATE TABLE t (n int);
    CREATE FUNCTION count_of(source text) RETURNS SETOF int8 LANGUAGE plpgsql AS
      $$BEGIN RETURN QUERY EXECUTE 'SELECT count(*) FROM ' || source; END$$;
    CREATE FUNCTION make() RETURNS void LANGUAGE plpgsql AS $$BEGIN CREATE TABLE made (); END$$;
    CREATE FUNCTION find(condition text) RETURNS SETOF int LANGUAGE plpgsql AS
      $$BEGIN RETURN QUERY EXECUTE 'SELECT 1 WHERE ' || condition; END$$;
    CREATE FUNCTION enter() RETURNS bool LANGUAGE sql AS $$SELECT set_config('app.tenant', '7', false) <> ''$$;
    CREATE FUNCTION enter_and_lock() RETURNS bool LANGUAGE sql AS $$SELECT enter() AND pg_try_advisory_lock(1)$$;
    CREATE FUNCTION grow() RETURNS bool LANGUAGE sql AS $$SELECT set_config('work_mem', '5MB', false) <> ''$$;
    CREATE FUNCTION scratch() RETURNS bool LANGUAGE plpgsql AS
      $$BEGIN CREATE TEMP TABLE scratch (); RETURN true; END$$`);
  const config = { ...defaultChecks, pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

const session = <T>(body: (client: RawClient) => Promise<T>) =>
  RawClient.session(pgpool.tcp, { user: "postgres", database: "test" }, body);

/** The condition is computed, so that the client's SQL does not reveal it. */
const find = (client: RawClient, condition: string) =>
  client.rows(
    `SELECT * FROM find(convert_from('\\x${Buffer.from(condition).toString("hex")}', 'UTF8'))`,
  );

async function setting(client: RawClient, name: string) {
  const [row] = await client.rows(`SELECT coalesce(current_setting('${name}', true), '') AS value`);
  return row?.["value"];
}

/** The work for ten calls that leave no state. */
async function workOfCalls(client: RawClient) {
  const totals = async () => {
    await client.rows("SELECT 1"); // waits for the last probe
    const [row] = await client.rows("SHOW pool_isolation");
    return [Number(row?.["inspections"]), Number(row?.["probes"])] as const;
  };
  const before = await totals();
  for (let n = 0; n < 10; n++) await find(client, "true");
  const after = await totals();
  return { inspections: after[0] - before[0], probes: after[1] - before[1] };
}

const warmUp = (client: RawClient) =>
  eventually(
    () => workOfCalls(client),
    ({ inspections, probes }) => inspections === 0 && probes === 10,
  );

test.each([
  "SELECT 1",
  "SET statement_timeout = 60000",
  "SET app.name = 'é'",
  "DEALLOCATE ALL",
  "DISCARD ALL",
])("calls are only probed after %s", (sql) =>
  session(async (client) => {
    await warmUp(client);
    await client.rows(sql);
    await find(client, "true");
    expect(await workOfCalls(client)).toEqual({ inspections: 0, probes: 10 });
  }),
);

test.each([
  ["work_mem", "5MB", "grow()"],
  ["role", "guest", "set_config('role', 'guest', false) <> ''"],
  ["app.tenant", "7", "enter()"],
])("%s set by one call applies only to its client", (name, value, condition) =>
  session((client) =>
    session(async (other) => {
      const before = await setting(other, name);
      await warmUp(client);
      await find(client, condition);
      expect(await setting(other, name)).toBe(before);
      expect(await setting(client, name)).toBe(value);
    }),
  ),
);

test("a custom setting that no code names does not reach the next client", () =>
  session(async (client) => {
    await warmUp(client);
    await session(async (other) => {
      await find(client, "set_config('app.secret', 'x', false) <> ''");
      expect(await setting(other, "app.secret")).toBe("");
    });
  }));

test.each([
  ["scratch()", "DROP TABLE scratch"],
  ["pg_try_advisory_lock(1)", "SELECT pg_advisory_unlock(1)"],
])("%s in one call pins the connection", (condition, undo) =>
  session(async (client) => {
    const pinned = async () => {
      await client.rows("SELECT 1");
      return (await client.rows("SHOW pool_server_pools"))[0]?.["in_use"];
    };
    await warmUp(client);
    await find(client, condition);
    expect(await pinned()).toBe("1");
    await client.rows(undo);
    // The background scan may have the connection.
    await eventually(pinned, (count) => count === "0");
  }),
);

test("the probe after a function that only sets a custom setting does not read pg_locks", () =>
  session(async (client) => {
    await warmUp(client);
    await client.rows("SELECT enter()");
    await client.rows("SELECT 1");
    const from = server.log().length;
    for (const sql of ["SELECT enter()", "SELECT 1"]) await client.rows(sql);
    // $1 has the settings to read, and $2 is whether to read the locks.
    expect(server.log().slice(from)).toMatch(/\$1 = '[^']{1,100}', \$2 = 'f'/);
  }));

test.each([
  "SELECT enter_and_lock()",
  "SELECT enter(), pg_advisory_lock(1)",
  "SELECT pg_advisory_lock(1); SELECT enter()",
])("the lock of %s pins the connection through later probes", (sql) =>
  session(async (client) => {
    await warmUp(client);
    for (const each of ["SELECT enter()", sql, "SELECT enter()", "SELECT 1"])
      await client.rows(each);
    expect((await client.rows("SHOW pool_server_pools"))[0]?.["in_use"]).toBe("1");
  }),
);

test.each([
  ["a function in a dynamic FROM clause", "SELECT count_of('en' || 'ter()')", "app.tenant", "7"],
  ["a C function", "SELECT set_limit(0.75)", "pg_trgm.similarity_threshold", "0.75"],
])("a setting from %s applies only to its client", (_, sql, name, value) =>
  session((client) =>
    session(async (other) => {
      await warmUp(client);
      await client.rows(sql);
      expect(await setting(other, name)).not.toBe(value);
      expect(await setting(client, name)).toBe(value);
    }),
  ),
);

test("a table that a function creates in pg_temp through search_path pins the connection", () =>
  session(async (client) => {
    await warmUp(client);
    for (const sql of ["SET search_path = pg_temp, public", "SELECT public.make()", "SELECT 1"])
      await client.rows(sql);
    expect((await client.rows("SHOW pool_server_pools"))[0]?.["in_use"]).toBe("1");
  }));

test("a deferrable session does not wait for a serializable writer after a call", () =>
  session(async (client) => {
    await warmUp(client);
    await client.rows(
      "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE READ ONLY DEFERRABLE",
    );
    await client.rows("BEGIN");
    const pid = await client.rows(`SELECT ${serverPid}, find('true')`);
    await RawClient.session(server, { user: "postgres", database: "test" }, async (writer) => {
      await writer.rows("BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO t VALUES (1)");
      await client.rows("COMMIT");
      await client.rows("BEGIN ISOLATION LEVEL READ COMMITTED");
      // A probe timeout would have closed the connection.
      expect(await client.rows(`SELECT ${serverPid}, find('true')`)).toEqual(pid);
      await client.rows("COMMIT");
    });
  }));
