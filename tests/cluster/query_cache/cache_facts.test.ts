/** What the query cache derives from the catalogs of a real server. */
import { expect, test } from "bun:test";
import { cacheFactsOf } from "../../../proxy/catalog/cache_facts.ts";
import { isolationFactsOf } from "../../../proxy/catalog/isolation_facts.ts";
import { loadUncached } from "../../core/sql/uncached.ts";
import { scanThrough } from "../harness/code_scan.ts";
import { Postgres, RawClient, Scope } from "../harness/harness.ts";

const modelOn = (server: Postgres) =>
  RawClient.session(server, { user: "postgres", database: "test" }, scanThrough);

test("a C trigger may write to any table, with and without PL/pgSQL in the database", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.sql(
    `CREATE EXTENSION lo; CREATE TABLE t (a int); CREATE TRIGGER c BEFORE UPDATE ON t
     FOR EACH ROW EXECUTE FUNCTION lo_manage(a)`,
  );
  const affected = async () => {
    const { affectedTables } = cacheFactsOf(await modelOn(server));
    return [affectedTables(["t"]), affectedTables(["u"])];
  };
  expect(await affected()).toEqual(["unknown", ["u"]]);
  await server.sql("DROP EXTENSION plpgsql");
  expect(await affected()).toEqual(["unknown", ["u"]]);
}, 60_000);

test("operators, casts and overloads hide calls only in the statements that can use them", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  const define = (signature: string, type: string, body = "RETURN NULL") =>
    `CREATE FUNCTION ${signature} RETURNS ${type} LANGUAGE plpgsql IMMUTABLE AS $$BEGIN ${body}; END$$;`;
  await server.sql(`CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE moods (m mood);
    CREATE TABLE t (n int); CREATE TABLE u (n int);
    ${define("op(int, int)", "int")} CREATE OPERATOR ## (function = op, leftarg = int, rightarg = int);
    ${define("eq(mood, text)", "bool")} CREATE OPERATOR = (function = eq, leftarg = mood, rightarg = text);
    ${define("upper(int)", "int")}
    CREATE FUNCTION wrapper(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 ## 1';
    ${define("add()", "trigger", "NEW.n := NEW.n + 1")} CREATE TRIGGER g BEFORE INSERT ON t EXECUTE FUNCTION add();
    ${define("mix()", "trigger", "NEW.n := NEW.n ## 1")} CREATE TRIGGER g BEFORE INSERT ON u EXECUTE FUNCTION mix()`);
  const { analysis } = await loadUncached();
  const hiding = ["n ## 1 FROM t", "wrapper(1)", "upper(1)", "FROM moods WHERE m = text 'ok'"];
  const plain = ["lower('a'), n::text FROM t WHERE n = 1", "* FROM u"];
  const hidingOf = async () => {
    const { mayHideCalls } = cacheFactsOf(await modelOn(server));
    return [...hiding, ...plain].filter((sql) => mayHideCalls(analysis(`SELECT ${sql}`)));
  };
  expect(await hidingOf()).toEqual(hiding);
  const { affectedTables } = cacheFactsOf(await modelOn(server));
  expect([affectedTables(["t"]), affectedTables(["u"])]).toEqual([["t"], "unknown"]);

  await server.sql(
    `${define("to_day(int)", "date")} CREATE CAST (int AS date) WITH FUNCTION to_day AS IMPLICIT`,
  );
  expect(await hidingOf()).toEqual([...hiding, ...plain]);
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
  const { mayDefineObjects } = isolationFactsOf(await modelOn(server));
  const names = ["add_table", "on_tenant", "tenants", "on_item", "items"];
  expect(names.filter(mayDefineObjects)).toEqual(["add_table", "on_tenant", "tenants"]);
}, 60_000);
