/**
 * A temporary table that code creates is read on the primary, even when the session has used that
 * name before.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let standby: Postgres;

const makes = "BEGIN CREATE TEMP TABLE IF NOT EXISTS t AS SELECT 1 AS n";

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  standby = await primary.createSynchronousStandby();
  await primary.sql(
    `CREATE TABLE t (n int); CREATE TABLE w (n int);
    CREATE FUNCTION hide() RETURNS int LANGUAGE plpgsql AS '${makes}; RETURN 1; END';
    CREATE FUNCTION calls() RETURNS int LANGUAGE sql AS 'SELECT hide()';
    CREATE FUNCTION in_schema() RETURNS void LANGUAGE sql AS 'CREATE TABLE pg_temp.t AS SELECT 1 AS n';
    CREATE FUNCTION by_into() RETURNS void LANGUAGE sql AS 'SELECT 1 AS n INTO TEMPORARY t';
    CREATE FUNCTION commented() RETURNS void LANGUAGE sql AS 'CREATE TEMP /* a */ TABLE t AS SELECT 1 AS n';
    CREATE FUNCTION as_view() RETURNS void LANGUAGE sql AS 'CREATE OR REPLACE TEMP VIEW t AS SELECT 1 AS n';
    CREATE FUNCTION sometimes(n int) RETURNS void LANGUAGE plpgsql AS 'BEGIN IF n > 0 THEN PERFORM hide(); END IF; END';
    CREATE PROCEDURE hides() LANGUAGE plpgsql AS '${makes}; END'`,
  );
}, 300_000);
afterAll(() => scope.close());

async function run(client: RawClient, ...texts: readonly string[]) {
  for (const text of texts) expect((await client.query(text)).errors).toEqual([]);
}

const read = async (client: RawClient) =>
  (await client.query("SELECT inet_server_port(), count(*) FROM t")).rows[0]?.map(Number);

describe.each(["session", "transaction"])("pool_mode = %s", (pool_mode) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    const backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
    pgpool = await Pgpool.create(scope, { backends, config: { pool_mode } });
    await pgpool.untilServing();
  }, 300_000);

  test.each([
    [["SELECT hide()"]],
    [["SELECT calls()"]],
    [["SELECT in_schema()"]],
    [["SELECT by_into()"]],
    [["SELECT as_view()"]],
    [["SELECT commented()"]],
    [["CALL hides()"]],
    [["INSERT INTO w VALUES (hide())"]],
    [["BEGIN", "SELECT hide()", "COMMIT"]],
    [["SELECT 1; SELECT hide()"]],
    [["PREPARE q AS SELECT hide()", "EXECUTE q"]],
    [[`DO '${makes}; END'`]],
  ])("%j", async (texts) => {
    // The second session finds the code known.
    for (let session = 0; session < 2; session++) {
      await RawClient.session(pgpool.tcp, login, async (client) => {
        await run(client, "INSERT INTO w VALUES (1)");
        for (let i = 0; i < 4; i++) expect(await read(client)).toEqual([standby.port, 0]);
        await run(client, ...texts);
        expect(await read(client)).toEqual([primary.port, 1]);
      });
    }
  });

  test("a function that created none in earlier calls", async () => {
    await RawClient.session(pgpool.tcp, login, async (client) => {
      for (let i = 0; i < 6; i++) {
        await run(client, "SELECT sometimes(0)");
        expect(await read(client)).toEqual([standby.port, 0]);
      }
      await run(client, "SELECT sometimes(1)");
      expect(await read(client)).toEqual([primary.port, 1]);
    });
  });
});
