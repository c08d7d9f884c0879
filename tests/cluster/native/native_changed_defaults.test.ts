/** In native replication a prepared statement follows a change of a default that depends on the time. */

import { expect } from "bun:test";
import {
  bind,
  execute,
  gatherResult,
  parse,
  RawClient,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { sharedReplicas, valuesOn } from "../harness/replicated_fixture.ts";

const defaultsTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas();

async function answered(client: RawClient, ...messages: Uint8Array[]) {
  client.send(...messages, sync);
  expect(gatherResult(await client.until("Z")).errors).toEqual([]);
}
const preparations = {
  Parse: (client: RawClient, sql: string) => answered(client, parse("s", sql)),
  PREPARE: (client: RawClient, sql: string) => client.rows(`PREPARE s AS ${sql}`),
};
const executions = {
  Bind: (client: RawClient) => answered(client, bind("s"), execute()),
  EXECUTE: (client: RawClient) => client.rows("EXECUTE s"),
  "a parsed EXECUTE": (client: RawClient) => answered(client, bind("e"), execute()),
};
const writes = ["INSERT INTO tokens (i) VALUES (1)", "UPDATE tokens SET i = 1, ends = DEFAULT"];
const days =
  "SELECT string_agg(DISTINCT round(extract(epoch FROM ends - now()) / 86400)::text, ' ') FROM tokens WHERE i = 1";

for (const [preparation, prepare] of Object.entries(preparations))
  for (const [execution, run] of Object.entries(executions))
    defaultsTest(`${preparation} and ${execution} use the column's current default`, async () => {
      await withReplicas(async ({ pgpool, nodes }) => {
        await pgpool.sql("CREATE TABLE tokens (i int, ends timestamptz)");
        for (const write of writes)
          await RawClient.session(
            pgpool.tcp,
            { user: superuser, database: "test" },
            async (client) => {
              await prepare(client, write);
              await answered(client, parse("e", "EXECUTE s"));
              for (const life of ["1", "30", null]) {
                await pgpool.sql("UPDATE tokens SET i = 0");
                await pgpool.sql(
                  `ALTER TABLE tokens ALTER ends SET DEFAULT ${life && `now() + '${life} days'`}`,
                );
                for (const _ of [1, 2, 3]) await run(client);
                expect(await valuesOn(nodes, days), write).toEqual([life, life]);
                const [first, second] = await valuesOn(nodes, "SELECT max(ends) FROM tokens");
                expect(second, write).toBe(first);
              }
            },
          );
      });
    });

defaultsTest("an EXECUTE uses the default that its own query string has set", async () => {
  await withReplicas(async ({ pgpool, nodes }) => {
    await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, async (client) => {
      await client.rows("CREATE TABLE tokens (i int, ends timestamptz DEFAULT now())");
      await client.rows(`PREPARE s AS ${writes[0]}`);
      await client.rows("ALTER TABLE tokens ALTER ends SET DEFAULT now() + '7 days'; EXECUTE s");
    });
    expect(await valuesOn(nodes, days)).toEqual(["7", "7"]);
  });
});
