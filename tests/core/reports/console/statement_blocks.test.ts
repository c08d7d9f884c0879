import { expect, test } from "bun:test";
import {
  BLOCKS_MAX,
  blockCommandText,
  newBlock,
  parseBlockCommand,
  whyNotBlockable,
} from "../../../../core/reports/console/statement_blocks.ts";

const queryId = "0123456789abcdef";
const request = { queryId, durationMs: undefined, force: false, shorten: false };

test.each([
  [`block_statement ${queryId.toUpperCase()};`, {}],
  [`BLOCK_STATEMENT '${queryId}' FOR '10 min'`, { durationMs: 600_000 }],
  [`BLOCK_STATEMENT ${queryId} FOR 30 FORCE`, { durationMs: 30_000, force: true }],
  [
    blockCommandText(queryId, { duration: "2h", force: true, shorten: true }),
    { durationMs: 7_200_000, force: true, shorten: true },
  ],
])("parses %s", (text, options) => {
  expect(parseBlockCommand(text)).toEqual({ kind: "block_statement", ...request, ...options });
});

test.each([
  ["BLOCK_STATEMENT", "invalid command"],
  [`UNBLOCK_STATEMENT ${queryId} FOR 1s`, "invalid command"],
  ["BLOCK_STATEMENT -4711", 'invalid statement ID "-4711"'],
  [blockCommandText(`${queryId}" FOR "1s`, {}), "invalid statement ID"],
  ...["0", "-1s", "10m", "366d"].map((time) => [
    blockCommandText(queryId, { duration: time }),
    "invalid duration",
  ]),
])("rejects %s", (text, message) => {
  expect(() => parseBlockCommand(text)).toThrow(message);
});

test("statements that sessions need to recover cannot be blocked", () => {
  const needed = [
    ...["rollback", "COMMIT", "BEGIN", "ROLLBACK TO SAVEPOINT $1", "COMMIT PREPARED $1"],
    ...["DISCARD ALL", "DEALLOCATE $1", "SELECT pg_advisory_unlock_all(); RESET ALL"],
    ...["", "<unparsable>", "BEGIN; SELECT $1", "SAVEPOINT $1; SELECT $2"],
    "BEGIN; SELECT $1; COMMIT AND CHAIN",
  ];
  expect(needed.filter((query) => whyNotBlockable(query) === undefined)).toEqual([]);
  const others = ["SELECT commit FROM t", "PREPARE p AS SELECT $1", "BEGIN; DELETE FROM t; COMMIT"];
  expect(others.filter(whyNotBlockable)).toEqual([]);
});

test("an unknown ID needs force, unless it is already blocked", () => {
  expect(() => newBlock([], request, undefined, 5)).toThrow("is not in the statistics");
  const forced = newBlock([], { ...request, force: true }, undefined, 5);
  expect(forced).toEqual({ query_id: queryId, query: null, blocked_at: 5, expires_at: null });
  const changed = newBlock([forced], { ...request, durationMs: 1000, shorten: true }, undefined, 9);
  expect(changed).toEqual({ ...forced, expires_at: 1009 });
});

test("a block is extended freely, and shortened only on request", () => {
  const query = "SELECT a FROM t";
  const again = (first: number | undefined, durationMs: number | undefined, options = {}) => {
    const block = newBlock([], { ...request, durationMs: first }, query, 0);
    return newBlock([block], { ...request, durationMs, ...options }, query, 100).expires_at;
  };
  expect([again(1000, 1000), again(1000, undefined)]).toEqual([1100, null]);
  expect(() => again(undefined, 1000)).toThrow("already blocked without a time limit");
  expect(() => again(1000, 10, { force: true })).toThrow("already blocked until");
  expect(again(1000, 10, { shorten: true })).toBe(110);
});

test("the list is bounded", () => {
  const block = newBlock([], request, `SELECT ${"x".repeat(1000)}`, 0);
  expect(block.query).toHaveLength(200);
  const full = Array.from({ length: BLOCKS_MAX }, (_, n) => ({ ...block, query_id: String(n) }));
  expect(() => newBlock(full, request, "SELECT $1", 0)).toThrow("more than 100");
});

test("an ID that unrelated statements share needs force", () => {
  const shared = [
    ...["do $1", "DO LANGUAGE plpgsql $1", "BEGIN; DO $1; COMMIT", "SELECT $1", "EXECUTE p($1)"],
    ...["FETCH $1 FROM c", "SELECT pg_catalog.set_config($1, $2, $3)", "SELECT f(..."],
  ];
  for (const query of shared) {
    expect(() => newBlock([], request, query, 0)).toThrow("shared by unrelated statements");
    const forced = newBlock([], { ...request, force: true }, query, 0);
    expect(newBlock([forced], request, query, 0)).toEqual(forced);
  }
  const specific = ["SELECT pg_sleep($1)", "SELECT $1 FROM t", "DO $1; DELETE FROM t"];
  for (const query of [...specific, `SELECT ${"x".repeat(2038)}...`])
    expect(newBlock([], request, query, 0).query_id).toBe(queryId);
});
