/** Catalog lookups of the query cache. */
import { expect, test } from "bun:test";
import { cacheSql, parseDatabaseInfo } from "../../../proxy/cache/cache_lookups.ts";
import { Postgres, Scope } from "../harness/harness.ts";

test("a trigger in C may write anything, with and without PL/pgSQL in the database", async () => {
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
