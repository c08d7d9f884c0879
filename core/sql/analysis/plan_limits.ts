/** Finds the count of a plan's Limit nodes, which EXPLAIN does not show. */
import { TokenizedSql } from "../syntax/tokens.ts";

const FOLLOWERS = [")", ";", "limit", "offset", "fetch", "for", "row", "rows", "on", "returning"];

/**
 * The most rows that any Limit node reads: the largest LIMIT plus the largest OFFSET. Infinite
 * unless all are integer constants. At least 1, as the planner adds LIMIT 1 for min() and max().
 */
export function largestLimit(sql: string, standardStrings: boolean): number {
  const tokens = new TokenizedSql(sql, standardStrings);
  const constantAt = (at: number): number => {
    const text = sql.slice(tokens.fromOf(at), tokens.toOf(at));
    const isLast = at + 1 === tokens.tokens.length;
    const isComplete = isLast || FOLLOWERS.some((follower) => tokens.is(at + 1, follower));
    return isComplete && /^\d+$/.test(text) ? Number(text) : Number.POSITIVE_INFINITY;
  };
  let [limit, offset] = [1, 0];
  for (let at = 0; at < tokens.tokens.length; at++) {
    const word = tokens.word(at);
    if (word === "ties") return Number.POSITIVE_INFINITY;
    if (word === "limit") limit = Math.max(limit, constantAt(at + 1));
    else if (word === "fetch" && !tokens.word(at + 2).startsWith("row"))
      limit = Math.max(limit, constantAt(at + 2));
    else if (word === "offset") {
      const next = tokens.word(at + 2).startsWith("row") ? at + 3 : at + 2;
      const hasLimit = [at - 2, next].some((each) => /^(limit|fetch)$/.test(tokens.word(each)));
      // An OFFSET alone also produces a Limit node, which reads all rows.
      offset = Math.max(offset, hasLimit ? constantAt(at + 1) : Number.POSITIVE_INFINITY);
    }
  }
  return limit + offset;
}
