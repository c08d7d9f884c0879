/** SHOW pool_holders, in a session and in the console. */
import { withShares } from "../view/pool_holders.ts";
import type { AdminView } from "../view/view.ts";
import { INT4, INT8, type Table, TEXT, typedTableOf } from "./table.ts";

export const showPoolHolders = (view: AdminView): Table =>
  typedTableOf(
    [
      ["node_id", (row) => row.node ?? 0, INT4],
      ["database", (row) => row.database, TEXT],
      ["username", (row) => row.user, TEXT],
      ["seconds", (row) => Math.round(row.seconds), INT8],
      ["percent", (row) => Math.round(100 * row.share), INT4],
      ["state", (row) => row.state, TEXT],
      ["pin_reason", (row) => row.pinReason, TEXT],
      ["application_name", (row) => row.application, TEXT],
      ["pool_pid", (row) => row.pid, INT8],
      ["query", (row) => row.query, TEXT],
      ["query_id", (row) => row.queryId ?? "", TEXT],
    ],
    withShares(view.holders()),
  );
