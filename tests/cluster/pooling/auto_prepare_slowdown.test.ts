/** A statement that passes the plan check, but runs much slower prepared, is no longer prepared. */
import { expect, test } from "bun:test";
import { eventually, RawClient } from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";

const servers = oneConnection({ auto_prepare: "on", track_statements: "on" });

/** A custom plan converts the value once. A generic plan has the same nodes, but does so per row. */
const sql = "SELECT n FROM words WHERE word = upper($1)";

test("prepare_reason becomes slower, and no execution uses the generic plan", async () => {
  await servers.primary.sql(`CREATE TABLE words AS
    SELECT n, 'W' || n AS word FROM generate_series(1, 600) n; ANALYZE words`);
  await RawClient.session(servers.pgpool.tcp, login, async (client) => {
    const runUntil = (value: string, column: string, expected: RegExp) =>
      eventually(
        async () => {
          for (let i = 0; i < 5; i++) {
            client.send(parse("", sql), bind("", [value]), execute(), sync);
            await client.until("Z");
          }
          return await statistics();
        },
        (row) => expected.test(row?.[column] ?? ""),
        { what: `${column} to match ${expected}` },
      );
    const statistics = async () =>
      (await client.rows("SHOW pool_statements")).find(({ query }) => query?.includes("words"));

    // Enough fast executions that a busy machine does not raise the baseline.
    await runUntil("w1", "prepared_calls", /\d{3}/);
    const long = "w".repeat(20_000);
    const before = await runUntil(long, "prepare_reason", /slower/);
    const after = await runUntil(long, "prepare_reason", /slower/);
    expect(after?.["prepared_calls"]).toBe(before?.["prepared_calls"]);
  });
});
