/** In native replication SQL finds the portal of a read, which only one node has. asyncpg's Cursor.forward() needs that. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  bind,
  execute,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  type RawClient,
  Scope,
  sync,
  type Target,
} from "../harness/harness.ts";
import { codesOf, connect, run } from "../harness/replicated_fixture.ts";

let scope: Scope;
let nodes: readonly [Postgres, Postgres];

beforeAll(async () => {
  scope = new Scope();
  const settings = { default_transaction_isolation: "repeatable read" };
  nodes = await Promise.all([
    Postgres.create(scope, { settings }),
    Postgres.create(scope, { settings }),
  ]);
  for (const node of nodes) await node.sql("CREATE TABLE t AS SELECT generate_series(1, 9) AS n");
}, 300_000);
afterAll(() => scope.close());

const PORTAL = "portal";

const bound = (portal: string, sql: string) => [parse("", sql), bind("", [], { portal })];
const boundRead = bound("p", "SELECT n FROM t ORDER BY n");

async function sendSegment(client: RawClient, messages: readonly Uint8Array[]) {
  client.send(...messages, sync);
  return gatherResult(await client.until("Z"));
}

async function runScenario(to: Target, steps: readonly string[], protocol: "query" | "extended") {
  const client = await connect(to);
  await run(client, "BEGIN ISOLATION LEVEL READ COMMITTED");
  const observed = [];
  for (const step of [...steps, "ROLLBACK"]) {
    const result = await (step === PORTAL
      ? sendSegment(client, boundRead)
      : client[protocol](step));
    observed.push([step, codesOf(result), result.tags, result.rows, result.status]);
  }
  await client.terminate();
  return observed;
}

const declare = "DECLARE p CURSOR FOR SELECT -n FROM t ORDER BY n FOR UPDATE";
const deleteCurrent = "DELETE FROM t WHERE CURRENT OF p";

describe.each(["native_replication", "snapshot_isolation"])("%s", (backend_clustering_mode) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    const backends = nodes.map(({ host, port }, weight) => ({ host, port, weight }));
    pgpool = await Pgpool.create(scope, { backends, config: { backend_clustering_mode } });
    await pgpool.untilServing();
  }, 300_000);

  test.each([
    [[PORTAL, "MOVE 2 p", "FETCH 2 p", "CLOSE p", "FETCH p"]],
    [["DELETE FROM t WHERE n = 1", PORTAL, "MOVE 2 p", "FETCH p"]],
    [[PORTAL, "SAVEPOINT a", "ROLLBACK TO a", "FETCH p"]],
    [["SAVEPOINT a", PORTAL, "ROLLBACK TO a", "FETCH p"]],
    [[PORTAL, declare]],
    [[PORTAL, "CLOSE p", declare, "MOVE 2 p", deleteCurrent]],
    [[PORTAL, "CLOSE ALL", declare, "FETCH p", deleteCurrent]],
    [[declare, "SAVEPOINT a", PORTAL, "ROLLBACK TO a", "FETCH p", deleteCurrent]],
    [[PORTAL, "DO 'BEGIN EXECUTE ''CLOSE ALL''; END'", declare, "FETCH p", deleteCurrent]],
    [["SAVEPOINT a", PORTAL, `ROLLBACK TO a; ${declare}`, "FETCH p", deleteCurrent]],
    [[declare, "CLOSE p", PORTAL, "FETCH p"]],
    [[PORTAL, "COMMIT", "BEGIN", declare, "FETCH p", deleteCurrent]],
  ])("%j", async (steps) => {
    for (const protocol of ["query", "extended"] as const) {
      const [{ host, port }] = nodes;
      const direct = await runScenario({ host, port }, steps, protocol);
      expect(await runScenario(pgpool.tcp, steps, protocol)).toEqual(direct);
    }
  });

  test.each([declare, "DECLARE p CURSOR WITH HOLD FOR SELECT 1", "MOVE 2 p", "CLOSE p"])(
    "%s before the Sync of the portal's Bind",
    async (sql) => {
      const segments = [
        [...boundRead, ...bound("", sql), execute(), execute("p")],
        [parse("s", sql), ...boundRead, bind("s"), execute(), execute("p")],
        [...bound("c", sql), ...boundRead, execute("c"), execute("p")],
      ];
      async function responsesOf(to: Target) {
        const client = await connect(to);
        const observed = [];
        // Outside of a block that DECLARE has two faults, and the version decides which one is reported.
        for (const begin of sql === declare ? ["BEGIN"] : ["SELECT", "BEGIN"]) {
          for (const messages of segments) {
            await run(client, begin);
            const result = await sendSegment(client, messages);
            observed.push([codesOf(result), result.tags, result.rows, result.status]);
            for (const end of ["ROLLBACK", "DEALLOCATE ALL"]) await run(client, end);
          }
        }
        await client.terminate();
        return observed;
      }
      const [{ host, port }] = nodes;
      expect(await responsesOf(pgpool.tcp)).toEqual(await responsesOf({ host, port }));
    },
  );
});
