/** Helpers for tests of the background scan of stored code. */
import { catalogPreamble } from "../../../proxy/client_state/code/catalog_filters.ts";
import { scanCode } from "../../../proxy/client_state/code/code_scan.ts";
import { eventually, type RawClient } from "./harness.ts";

/** Scans the client's database as pgpool does. */
export const scanThrough = (client: RawClient) =>
  scanCode(async (sql) => {
    const { rows, errors } = await client.query(catalogPreamble(60_000) + sql);
    if (errors.length > 0) throw new Error(JSON.stringify(errors));
    return rows.slice(1).map((row) => row.map((value) => value ?? undefined));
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
