/**
 * Which nodes the kind of a statement allows, before settings and catalogs are considered, and the reason.
 */

import { anyField, type TaggedNode, tagged } from "../syntax/parse_tree.ts";
import { type Statement, writesInWith } from "../syntax/statement.ts";
import type { TreeScan } from "./tree_scan.ts";

/**
 * The nodes that a statement of this kind may go to, before any setting is looked at. `both` is the
 * primary and the session's load-balance node.
 */
export type Destination = "primary" | "either" | "both";

/** Routing reason by statement kind. Appears in the log and in EXPLAIN ROUTE. */
export type KindReason =
  | "read"
  | "write"
  | "row_lock"
  | "select_into"
  | "writing_with"
  | "explain"
  | "copy_in"
  | "cursor"
  | "notification"
  | "table_lock"
  | "two_phase"
  | "utility"
  | "unparsable"
  | "not_analysed"
  | "serializable_setting"
  | "read_write_setting"
  | "snapshot_setting"
  | "session_setting"
  | "transaction_control"
  | "prepared_statement"
  | "pgpool_command";

type Decision = { readonly destination: Destination; readonly reason: KindReason };
const toPrimary = (reason: KindReason): Decision => ({ destination: "primary", reason });
const toBoth = (reason: KindReason): Decision => ({ destination: "both", reason });
const toEither: Decision = { destination: "either", reason: "read" };

export function destinationOf(first: TaggedNode, statement: Statement, scan: TreeScan): Decision {
  switch (statement.kind) {
    case "select":
    case "prepare":
      return preparableDestination(statement, first, scan);
    case "copy":
      if (statement.fromClient || !statement.reads) return toPrimary("copy_in");
      return scan.locksRows ? toPrimary("row_lock") : toEither;
    case "show":
    case "empty":
      return toEither;
    case "explain":
      return toPrimary("explain");
    case "transaction":
      return statement.control.kind === "two_phase"
        ? toPrimary("two_phase")
        : toBoth("transaction_control");
    case "set":
      if (statement.effect === "serializable") return toPrimary("serializable_setting");
      if (statement.effect === "read_write") return toPrimary("read_write_setting");
      if (statement.name === "transaction snapshot") return toPrimary("snapshot_setting");
      return toBoth("session_setting");
    case "discard":
      return toBoth("session_setting");
    case "execute":
    case "deallocate":
      return toPrimary("prepared_statement");
    case "listen":
      return toPrimary("notification");
    case "write":
      return toPrimary("write");
    case "create_temp_table":
    case "drop_table":
      return toPrimary("utility");
    case "unparsable":
      return toPrimary("unparsable");
    case "pgpool":
      return toPrimary("pgpool_command");
    case "other":
      return otherDestination(first);
  }
}

function preparableDestination(statement: Statement, first: TaggedNode, scan: TreeScan): Decision {
  const query =
    statement.kind === "prepare"
      ? tagged(anyField(first.node, "query"))
      : { tag: first.tag, node: first.node };
  if (query?.tag !== "SelectStmt") return toPrimary("write");
  if (scan.locksRows) return toPrimary("row_lock");
  if (scan.selectsInto) return toPrimary("select_into");
  if (writesInWith(query.node)) return toPrimary("writing_with");
  return toEither;
}

function otherDestination(first: TaggedNode): Decision {
  switch (first.tag) {
    case "LockStmt": {
      // 1 is ACCESS SHARE, 2 ROW SHARE: a standby grants these too. Routing decides whether it needs them.
      const mode = anyField(first.node, "mode");
      return typeof mode === "number" && mode <= 2 ? toBoth("table_lock") : toPrimary("table_lock");
    }
    case "DeclareCursorStmt":
    case "FetchStmt":
    case "ClosePortalStmt":
      return toPrimary("cursor");
    case "NotifyStmt":
      return toPrimary("notification");
    default:
      return toPrimary("utility");
  }
}
