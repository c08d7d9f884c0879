/** Classifies reads by the first bytes of the query, as Pgpool-II does. */

import type { TaggedNode } from "../syntax/parse_tree.ts";
import { hasRoutingHint } from "../syntax/routing_hint.ts";
import { readsOnly, type Statement } from "../syntax/statement.ts";

/**
 * Bits of `StatementAnalysis.readBits`. In order: the query is a read with allow_sql_comments on,
 * with only ignore_leading_white_space on, and with both off.
 */
export const READ_WITH_COMMENTS = 1;
export const READ_TRIMMED = 2;
export const READ_AS_WRITTEN = 4;
export const READ_ALWAYS = READ_WITH_COMMENTS | READ_TRIMMED | READ_AS_WRITTEN;
/** The query only reads, but a routing hint overrides all of these settings. */
export const READ_WITH_HINT = 8;

/** A statement that only reads may still not count as a read, because of the first byte of its text. */
export function readBitsOf(sql: string, first: TaggedNode, statement: Statement): number {
  switch (statement.kind) {
    case "select":
      return readsOnly(first.node) ? readBitsByText(sql) : 0;
    case "prepare":
      return statement.inner === "select" && statement.innerReads ? READ_ALWAYS : 0;
    case "copy":
      return statement.toClient && statement.reads ? READ_ALWAYS : 0;
    case "explain":
      return !statement.analyze || statement.ofSelect ? READ_ALWAYS : 0;
    case "show":
      return READ_ALWAYS;
    case "empty":
      return readBitsByText(sql);
    case "unparsable":
    case "pgpool":
    case "write":
    case "transaction":
    case "set":
    case "execute":
    case "deallocate":
    case "discard":
    case "create_temp_table":
    case "drop_table":
    case "listen":
    case "other":
      return 0;
  }
}

/** With allow_sql_comments off only these first bytes, or no byte at all, begin a read. */
const readingFirstBytes = "sS(wWtT;";

export function readBitsByText(sql: string): number {
  const trimmed = startsAsRead(sql, leadingSpace(sql)) ? READ_TRIMMED : 0;
  const asWritten = startsAsRead(sql, 0) ? READ_AS_WRITTEN : 0;
  if (trimmed === 0 && hasRoutingHint(sql)) return READ_WITH_HINT;
  return READ_WITH_COMMENTS | trimmed | asWritten;
}

function startsAsRead(sql: string, at: number): boolean {
  return at >= sql.length || readingFirstBytes.includes(sql.charAt(at));
}

/** Length of what C's isspace() accepts at the beginning. */
function leadingSpace(sql: string): number {
  let at = 0;
  for (; at < sql.length; at++) {
    const code = sql.charCodeAt(at);
    if (code !== 32 && (code < 9 || code > 13)) break;
  }
  return at;
}
