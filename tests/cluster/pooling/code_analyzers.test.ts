/** Compares the analysis of function source, for pooling and for routing, with what PostgreSQL does. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import { routingFactsOf } from "../../../proxy/catalog/routing_facts.ts";
import { codeCases } from "../../core/sql/analysis/code_bodies.ts";
import { scanThrough } from "../harness/code_scan.ts";
import { Postgres, RawClient, Scope } from "../harness/harness.ts";

let scope: Scope;
let client: RawClient;

beforeAll(async () => {
  scope = new Scope();
  client = await RawClient.login(await Postgres.create(scope), {
    user: "postgres",
    database: "test",
  });
  await client.rows("CREATE TABLE t (n int); SET jit = off");
}, 300_000);
afterAll(async () => {
  await client.terminate();
  await scope.close();
});

const query = async (sql: string) =>
  (await client.query(sql)).rows.map((row) => row.map((value) => value ?? undefined));

test.each(codeCases)("session setting in %j: %s", async (code, likelihood) => {
  await client.rows(`CREATE OR REPLACE FUNCTION f() RETURNS void LANGUAGE plpgsql AS $$${code}$$;
    SET work_mem = '7MB'; SELECT f()`);
  const hasChanged = (await query("SHOW work_mem"))[0]?.[0] !== "7MB";
  expect(hasChanged).toBe(likelihood !== "no");
  const model = await scanThrough(client);
  const [stored] = model.functions.values();
  expect(stored?.effect?.isVisible).toBe(
    { no: undefined, possible: false, likely: true }[likelihood],
  );

  const { sessionEffect, mayHideSettings } = routingFactsOf(model).function(
    qualifiedName(undefined, "f"),
  );
  expect(sessionEffect === "settings").toBe(likelihood === "likely");
  if (likelihood !== "likely") expect(mayHideSettings ?? false).toBe(likelihood === "possible");
});
