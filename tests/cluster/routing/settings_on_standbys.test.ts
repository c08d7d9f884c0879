/**
 * In transaction pooling, reads return to a standby once pgpool has read the client's settings
 * back.
 */
import { expect, test } from "bun:test";
import { withTestCluster } from "../harness/failover_fixture.ts";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  type Postgres,
  RawClient,
  superuser,
} from "../harness/harness.ts";

const enter = (tenant: string) => `SELECT set_config('app.tenant', ${tenant}, false)`;
const read = "SELECT current_setting('port'), current_setting('app.tenant', true), current_user";

/** Sends the texts as a pipeline, and returns the first row of the last one. */
async function send(client: RawClient, ...texts: string[]) {
  client.send(...texts.map((sql) => frame("Q", cString(sql))));
  const results = [];
  for (const _ of texts) results.push(gatherResult(await client.until("Z")));
  expect(results.flatMap(({ errors }) => errors)).toEqual([]);
  return results.at(-1)?.rows[0] ?? [];
}

/** Each read must have the settings, wherever it runs. */
async function untilOn(client: RawClient, { port }: Postgres, tenant: string, role = superuser) {
  const row = await eventually(
    () => send(client, read),
    ([on, ...found]) => on === String(port) || found.join() !== [tenant, role].join(),
    { deadlineMs: 60_000 },
  );
  expect(row).toEqual([String(port), tenant, role]);
}

test("reads return to a standby that accepts what set_config() and code have set", () =>
  withTestCluster(
    1,
    { pool_mode: "transaction", backend_weight0: 0 },
    async ({ pgpool, nodes }) => {
      const [primary, standby] = nodes as [Postgres, Postgres];
      await primary.sql(
        `CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$${enter("$1")}$$`,
      );
      await standby.catchUpWith(primary);
      await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, async (client) => {
        for (const [tenant, ...texts] of [
          ["1", enter("'1'")],
          ["2", "BEGIN", read, enter("'2'"), "COMMIT"],
          ["3", "SELECT enter('3')"],
          ["4", "DO 'BEGIN SET app.tenant = 4; END'"],
        ] as const) {
          expect((await send(client, ...texts, read))[1]).toBe(tenant);
          await untilOn(client, standby, tenant);
        }

        await send(
          client,
          "SELECT set_config('default_transaction_isolation', 'serializable', false)",
        );
        // A standby cannot run a read at that level.
        expect((await send(client, read))[0]).toBe(String(primary.port));
        expect((await send(client, "BEGIN", read))[0]).toBe(String(primary.port));
        await send(client, "COMMIT", "RESET default_transaction_isolation");
        await untilOn(client, standby, "4");

        await standby.sql("SELECT pg_wal_replay_pause()");
        await eventually(
          () => standby.value("SELECT pg_get_wal_replay_pause_state()"),
          (state) => state === "paused",
        );
        await primary.sql("CREATE ROLE late");
        await send(client, "SELECT set_config('role', 'late', false)");
        for (const sql of ["BEGIN", "COMMIT"]) {
          await send(client, sql);
          expect(await send(client, read)).toEqual([String(primary.port), "4", "late"]);
        }
        await standby.sql("SELECT pg_wal_replay_resume()");
        await untilOn(client, standby, "4", "late");
      });
    },
  ));
