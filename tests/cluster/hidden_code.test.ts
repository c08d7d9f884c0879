/** Whether a database has views and defaults that may leave something in the session, as a server answers it. */
import { expect, test } from "bun:test";
import { hiddenInReadsSql, hiddenInWritesSql } from "../../proxy/pooling/hidden_code.ts";
import { Postgres, Scope } from "./harness.ts";

test("views and defaults count where their function sets something for the session", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const mayLeave = () => server.value(`SELECT ${hiddenInWritesSql}`);
  const inReads = () => server.value(`SELECT ${hiddenInReadsSql}`);
  const setter = (name: string, isLocal: boolean) =>
    `CREATE FUNCTION ${name}() RETURNS text LANGUAGE sql AS $$SELECT set_config('a.b', lower(upper('--')), ${isLocal})$$`;
  await server.sql(`${setter("briefly", true)}; CREATE VIEW brief AS SELECT briefly()`);
  await server.sql(`${setter("lastingly", false)}; CREATE TABLE u (v text DEFAULT lastingly())`);
  expect([await mayLeave(), await inReads()]).toEqual(["t", "f"]);
  await server.sql(`CREATE FUNCTION harmless() RETURNS bool LANGUAGE plpgsql AS $$BEGIN
    -- the tenant; set by the application
    /* never use pg_advisory_lock */ SET  LOCAL a.b = '--';
    RETURN set_config('a.b', lower('c'), true) = 'c' AND coalesce(NULL, false);
  END$$; CREATE VIEW calm AS SELECT harmless()`);
  expect(await inReads()).toBe("f");
  await server.sql("CREATE VIEW lasting AS SELECT lastingly()");
  expect(await inReads()).toBe("t");
  for (const rest of ["':)', false", "lower(lower(lower(lower('c')))), false", "'c', 1 = 2"]) {
    await server.sql(`CREATE OR REPLACE FUNCTION lastingly() RETURNS text LANGUAGE sql
      AS $$SELECT set_config('a.b', ${rest})$$`);
    expect(await inReads()).toBe("t");
  }
}, 60_000);
