/** A read stays on the primary while the session has a lock or a setting there that matters to it. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { gatherResult, type RawClient, Scope } from "../harness/harness.ts";
import { LoadBalanceFixture, readT } from "../harness/load_balance_fixture.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const code = (name: string, body: string, parameters = "") =>
  `CREATE FUNCTION ${name}(${parameters}) RETURNS int LANGUAGE plpgsql AS $$BEGIN ${body}; RETURN 1; END$$`;

const objects = [
  "CREATE TABLE t (i int); INSERT INTO t VALUES (1)",
  "CREATE TABLE u (i int PRIMARY KEY); CREATE INDEX more ON u (i); CREATE VIEW v AS TABLE u",
  "CREATE TABLE parts (i int) PARTITION BY LIST (i); CREATE MATERIALIZED VIEW m AS TABLE u",
  "CREATE TABLE users (role int); CREATE ROLE web; GRANT SELECT ON t TO web",
  "CREATE PROCEDURE clear() LANGUAGE sql AS 'TRUNCATE u'",
  code("locks", "LOCK u"),
  code("locks_by_call", "PERFORM locks()"),
  code("locks_by_name", "EXECUTE format('TRUNCATE %I', 'u')"),
  code("writes", "/* no lock here */ DELETE FROM u; RAISE DEBUG 'Create order'"),
  code("enter", "SET ROLE web"),
  code("enter_by_call", "PERFORM enter()"),
  code("assign", "PERFORM set_config($1, $2, false)", "text, text"),
  code("tenant", "PERFORM set_config( 'app.tenant', '1', false); UPDATE users SET role = 1"),
];

let scope: Scope;
let fixture: LoadBalanceFixture;
beforeAll(async () => {
  scope = new Scope();
  fixture = await LoadBalanceFixture.create(scope, [objects.join(";")]);
}, 300_000);
afterAll(() => scope.close());

const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);

async function inSegment(client: RawClient, ...statements: string[]) {
  client.send(...statements.map(run), sync);
  expect(gatherResult(await client.until("Z")).errors).toEqual([]);
}

describe.each(["off", "dml_adaptive"])("disable_load_balance_on_write = %s", (value) => {
  beforeAll(() => fixture.reload({ disable_load_balance_on_write: value }));

  test("a read does not wait for the replayed lock of its own transaction", () =>
    fixture.session(async (client) => {
      for (const sql of ["SET lock_timeout = 500", "BEGIN", "LOCK t"]) await client.rows(sql);
      await fixture.nodes[0].sql("SELECT pg_logical_emit_message(true, 'flush', '')");
      await fixture.caughtUp();
      expect(await fixture.where(client)).toBe(0);
      await client.rows("COMMIT");
      await fixture.nodes[0].sql("SELECT pg_logical_emit_message(true, 'flush', '')");
      await fixture.caughtUp();
    }));

  test.each([
    [["SAVEPOINT a", "LOCK u"], 1],
    [["LOCK u", "SAVEPOINT a"], 0],
    [["SAVEPOINT b; LOCK u; SAVEPOINT a"], 0],
    [["SELECT locks()", "SAVEPOINT a"], 0],
  ])("after %j and ROLLBACK TO a the transaction reads on node %d", (texts, node) =>
    fixture.session(async (client) => {
      for (const sql of ["BEGIN", ...texts, "ROLLBACK TO a"]) await client.rows(sql);
      expect(await fixture.where(client)).toBe(node);
      await client.rows("ROLLBACK");
    }),
  );

  test("a lock counts for a block that begins after it in the same segment", () =>
    fixture.session(async (client) => {
      await inSegment(client, "TRUNCATE u", "BEGIN");
      expect(await fixture.where(client)).toBe(0);
      await client.rows("ROLLBACK");
    }));

  test.each([
    ["CLUSTER u USING more", 0],
    ["TRUNCATE u", 0],
    ["REINDEX TABLE u", 0],
    ["DROP INDEX more", 0],
    ["ALTER TABLE u RENAME i TO j", 0],
    ["CREATE POLICY p ON u", 0],
    ["CREATE OR REPLACE VIEW v AS TABLE u", 0],
    ["CREATE TABLE part PARTITION OF parts DEFAULT", 0],
    ["REFRESH MATERIALIZED VIEW m", 0],
    ["SELECT 1; LOCK u", 0],
    ["DO $$BEGIN LOCK u; END$$", 0],
    ["CALL clear()", 0],
    ["SELECT locks()", 0],
    ["INSERT INTO u SELECT locks_by_call()", 0],
    ["SELECT locks_by_name()", 0],
    ["EXECUTE locking", 0],
    ["LOCK u IN EXCLUSIVE MODE", 1],
    ["CREATE TABLE fresh ()", 1],
    ["SELECT writes()", 1],
  ])("after %s the transaction reads on node %d", (sql, node) =>
    fixture.session(async (client) => {
      await client.rows("PREPARE locking AS SELECT locks()");
      for (const each of [`PREPARE r AS ${readT}`, "BEGIN", sql]) await client.rows(each);
      expect(await fixture.where(client)).toBe(node);
      expect(await fixture.where(client, "EXECUTE r")).toBe(node);
      await client.rows("ROLLBACK AND CHAIN");
      expect(await fixture.where(client)).toBe(1);
      await client.rows("ROLLBACK");
    }),
  );
});

describe("with the default settings", () => {
  beforeAll(() => fixture.reload());

  const report = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
  test.each([[["BEGIN", readT]], [[report, "TABLE pg_am"]], [[report, readT]], [[report]]])(
    "after %j a weak LOCK takes its lock only on the primary",
    (before) =>
      fixture.session(async (client) => {
        for (const sql of [...before, "LOCK u IN ACCESS SHARE MODE"]) await client.rows(sql);
        // A standby may still have the replayed lock of an earlier test.
        const held =
          "SELECT count(*) FROM pg_locks WHERE relation = 'u'::regclass AND mode = 'AccessShareLock'";
        const counts = await Promise.all(fixture.nodes.map((node) => node.value(held)));
        expect(counts).toEqual(["1", "0", "0"]);
        await client.rows("COMMIT");
      }),
  );

  test.each([
    "SELECT enter()",
    "DELETE FROM t WHERE enter_by_call() = 0",
    "SELECT assign('role', 'web')",
    "SELECT set_config(lower('ROLE'), 'web', false)",
  ])("the role of %s survives RESET ALL", (sql) =>
    fixture.session(async (client) => {
      for (const each of [sql, "RESET ALL"]) await client.rows(each);
      expect((await client.query("SELECT current_user FROM t")).rows).toEqual([["web"]]);
      await client.rows("DISCARD ALL");
      expect(await fixture.where(client)).toBe(1);
    }),
  );

  test.each(["SELECT tenant()", "EXECUTE by_function", "EXECUTE by_text"])(
    "the setting of %s keeps reads on the primary until RESET ALL",
    (sql) =>
      fixture.session(async (client) => {
        await client.rows("PREPARE by_function AS SELECT tenant()");
        await client.rows("PREPARE by_text AS SELECT set_config('app.tenant', '1', false)");
        for (let round = 0; round < 2; round++) {
          await client.rows(sql);
          expect(await fixture.where(client)).toBe(0);
          await client.rows("RESET ALL");
          expect(await fixture.where(client)).toBe(1);
        }
      }),
  );
});
