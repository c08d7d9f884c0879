/** Catalog lookups of the query cache. */
import { expect, test } from "bun:test";
import { cacheSql, parseDatabaseInfo } from "../../../proxy/cache/cache_lookups.ts";
import { Postgres, Scope } from "../harness/harness.ts";

test("a C trigger may write to any table, with and without PL/pgSQL in the database", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.sql(
    `CREATE EXTENSION lo; CREATE TABLE t (a int); CREATE TRIGGER c BEFORE UPDATE ON t
     FOR EACH ROW EXECUTE FUNCTION lo_manage(a)`,
  );
  const response = async () =>
    parseDatabaseInfo(await server.value(cacheSql([{ kind: "database" }])));
  expect(await response()).toMatchObject({ overridesBuiltins: false, opaqueTables: ["public\0t"] });
  await server.sql("DROP EXTENSION plpgsql");
  expect(await response()).toMatchObject({ overridesBuiltins: false, opaqueTables: ["public\0t"] });
}, 60_000);

test("functions that define objects are found with their callers and tables", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const define = (name: string, body: string) =>
    `CREATE FUNCTION ${name} LANGUAGE plpgsql AS $$BEGIN ${body}; END$$;`;
  await server.sql(`
    ${define("add_table(name text) RETURNS void", "EXECUTE format('CREATE TABLE %I ()', name)")}
    ${define("on_tenant() RETURNS trigger", "PERFORM add_table(NEW.name)")}
    ${define("on_item() RETURNS trigger", "/* create table first */ EXECUTE 'DELETE FROM ' || NEW.name")}
    CREATE TABLE tenants (name text); CREATE TABLE items (name text);
    CREATE TRIGGER t AFTER INSERT ON tenants FOR EACH ROW EXECUTE FUNCTION on_tenant();
    CREATE TRIGGER t AFTER INSERT ON items FOR EACH ROW EXECUTE FUNCTION on_item()`);
  const info = parseDatabaseInfo(await server.value(cacheSql([{ kind: "database" }])));
  expect(info?.ddlNames).toEqual(["add_table", "on_tenant", "tenants"]);
}, 60_000);
