/** A poll reuses the previous version of the catalogs only if a complete read would return the same. */
import { expect, test } from "bun:test";
import { inOwnTransaction, runRead } from "../../../proxy/catalog/catalog_read.ts";
import { type CodeVersion, readVersion } from "../../../proxy/catalog/code_version.ts";
import { Postgres, RawClient, Scope, superuser } from "../harness/harness.ts";

const changes = [
  "CREATE SCHEMA s",
  "ALTER SCHEMA s RENAME TO other",
  "CREATE FUNCTION f(int) RETURNS int LANGUAGE sql AS 'SELECT 1'",
  "ALTER FUNCTION f STABLE",
  "CREATE VIEW v AS SELECT 1 AS n",
  "CREATE OR REPLACE VIEW v AS SELECT f(1) AS n",
  "CREATE POLICY p ON t USING (true)",
  "ALTER POLICY p ON t USING (f(1) = 1)",
  "ALTER TABLE t ENABLE ROW LEVEL SECURITY",
  "CREATE OPERATOR !! (rightarg = int, function = f)",
  "CREATE DOMAIN d AS int",
  "ALTER DOMAIN d SET DEFAULT f(1)",
  "ALTER DOMAIN d ADD CHECK (true)",
  "ALTER TABLE plain ALTER n TYPE d",
  "ALTER TABLE plain ALTER n TYPE int",
  "CREATE TYPE e AS ENUM ('a')",
  "ALTER TYPE e ADD VALUE 'b'",
  "CREATE CAST (e AS int) WITH INOUT",
  "CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
  "ALTER TABLE t DISABLE TRIGGER g",
  "ALTER TABLE t ALTER n SET DEFAULT f(1)",
  "ALTER TABLE plain INHERIT t",
  "CREATE SEQUENCE q",
  "ALTER SEQUENCE q CACHE 10",
  "ALTER SEQUENCE q CACHE 1",
  "CREATE TABLE other.t ()",
  "DROP VIEW v",
];

test("a poll finds each change of the version, and skips the joins after a write", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);

  const target = { host: "127.0.0.1", port: server.port };
  await RawClient.session(target, { user: superuser, database: "postgres" }, async (client) => {
    await client.rows("CREATE TABLE t (n int); CREATE TABLE plain (n int)");
    let queries: string[] = [];
    const read = (previous?: CodeVersion) =>
      runRead(readVersion(previous), async (sql) => {
        queries.push(sql);
        const [row] = await client.rows(inOwnTransaction(sql, 30_000));
        return Object.values(row ?? {})[0] ?? "";
      });
    let version = await read();
    for (const sql of changes) {
      await client.rows(sql);
      const polled = await read(version);
      expect([sql, polled.checksum]).not.toEqual([sql, version.checksum]);
      expect([sql, polled.checksum]).toEqual([sql, (await read()).checksum]);
      version = polled;
    }
    await client.rows("INSERT INTO t VALUES (1)");
    queries = [];
    const polled = await read(version);
    expect(polled.checksum).toBe(version.checksum);
    expect(polled.snapshot).not.toBe(version.snapshot);
    expect(queries.filter((sql) => sql.includes("'checksum'"))).toEqual([]);
  });
}, 120_000);
