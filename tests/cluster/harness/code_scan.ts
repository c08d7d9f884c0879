/** Helpers for tests of the background scan of stored code. */
import { inOwnTransaction, runRead } from "../../../proxy/catalog/catalog_read.ts";
import { readModel } from "../../../proxy/catalog/database_model.ts";
import { eventually, type RawClient } from "./harness.ts";

/** Scans the client's database as pgpool does. */
export const scanThrough = (client: RawClient) =>
  runRead(readModel(), async (sql) => {
    const { rows, errors } = await client.query(inOwnTransaction(sql, 60_000));
    if (errors.length > 0) throw new Error(JSON.stringify(errors));
    return rows[0]?.[0] ?? "";
  });

/**
 * Repeats `run` until the server, which must log all statements, logs no query for session state and
 * no DISCARD meanwhile. Those are expected until the scan ends.
 */
export async function untilUninspected(
  server: { log(): string },
  run: () => Promise<unknown>,
): Promise<void> {
  await eventually(
    async () => {
      const from = server.log().length;
      await run();
      return (
        server
          .log()
          .slice(from)
          .match(/pg_listening_channels|DISCARD \w+/g) ?? []
      );
    },
    (found) => found.length === 0,
    { deadlineMs: 20_000, what: "statements without internal queries" },
  );
}
