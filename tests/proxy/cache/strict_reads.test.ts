import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { StrictReads } from "../../../proxy/cache/strict_reads.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import type { FreshnessLookups } from "../../../proxy/routing/freshness.ts";
import { cacheParams } from "./cache_params.ts";

const parser = await StatementParser.load();
const node = nodeId(1);
const read = parser.analysis("SELECT * FROM a");

function scene(more = {}) {
  const params = { ...cacheParams, read_consistency: "strict" } as const;
  const cache = new QueryCache({ params, clock: () => 0 });
  const connection = {};
  const reads = new StrictReads(cache, {
    serverOf: (id) => id,
    openSince: () => cache.standbys.since(connection),
    reportsWalPosition: () => true,
    canQuery: () => true,
    mayReadCatalogs: () => true,
    uncommitted: () => ({ kind: "nothing" }),
    keepsSnapshot: () => false,
    ...more,
  });
  return { reads, cache, standbys: cache.standbys, versions: cache.versions };
}

const position: FreshnessLookups = { lookups: [{ kind: "position" }], node: undefined };
const replayed: FreshnessLookups = { lookups: [{ kind: "replayed" }], node };

test("each read queries both servers and goes to a caught-up standby", () => {
  const { reads, standbys, versions } = scene();
  for (const lsn of [100n, 200n]) {
    expect(reads.of(read, node)).toEqual(position);
    standbys.recordPosition(versions.now, { lsn, timeline: 1 });
    expect(reads.of(read, node)).toEqual(replayed);
    standbys.recordReplayed(node, { lsn, timeline: 1 });
    expect(reads.of(read, node)).toBe("fresh");
  }
});

test("a lagging standby is queried once per read", () => {
  const { reads, standbys, versions } = scene();
  expect(reads.of(read, node)).toEqual(position);
  standbys.recordPosition(versions.now, { lsn: 100n, timeline: 1 });
  expect(reads.of(read, node)).toEqual(replayed);
  standbys.recordReplayed(node, { lsn: 99n, timeline: 1 });
  expect(reads.of(read, node)).toBe("stale");
  expect(reads.of(read, node)).toEqual(position);
});

test("a read falls back to a standby that other sessions have checked meanwhile", () => {
  const { reads, standbys, versions } = scene();
  const other = nodeId(2);
  expect(reads.of(read, node)).toEqual(position);
  standbys.recordPosition(versions.now, { lsn: 100n, timeline: 1 });
  expect(reads.of(read, node)).toEqual(replayed);
  standbys.recordReplayed(node, { lsn: 99n, timeline: 1 });
  expect([reads.of(read, node), reads.isFreshFallback(other)]).toEqual(["stale", false]);
  standbys.recordReplayed(other, { lsn: 100n, timeline: 1 });
  expect(reads.isFreshFallback(other)).toBe(true);
});

test("a failed LSN query leaves no state for the next read", () => {
  const { reads, standbys, versions } = scene();
  expect(reads.of(read, node)).toEqual(position);
  standbys.recordPosition(versions.now, { lsn: 100n, timeline: 1 });
  expect(reads.of(read, node)).toEqual(replayed);
  reads.readFailed();
  standbys.recordReplayed(node, { lsn: 100n, timeline: 1 }); // for somebody else
  expect(reads.of(read, node)).toEqual(position);
});

test("a server that returns no LSN is not polled endlessly", () => {
  const { reads } = scene();
  const found = Array.from({ length: 6 }, () => reads.of(read, node));
  expect(found).toContain("stale");
});

test("a read of no tables needs no query, and written data is read where it was written", () => {
  expect(scene().reads.of(parser.analysis("SELECT 1"), node)).toBe("fresh");
  const uncommitted = () => ({ kind: "tables", names: ["b"] });
  const { reads } = scene({ uncommitted });
  expect([reads.of(read, node), reads.isFreshFallback(nodeId(2))]).toEqual(["stale", false]);
});

test("a disconnected writer leaves no record", () => {
  const { cache, versions } = scene();
  const database = versions.database("db");
  cache.abandon(database, versions.beginCommit(database, { kind: "all" }), [], 7);
  expect([cache.orphans(), versions.isIdle]).toEqual([undefined, true]);
});

test("a lost writer known to other pgpools is checked with the LSN query", () => {
  const { reads, cache, versions } = scene();
  const database = versions.database("db");
  cache.abandon(database, versions.beginCommit(database, { kind: "all" }), [database], 7);
  expect(reads.of(read, node)).toEqual({
    lookups: [{ kind: "position" }, { kind: "processes", pids: [7] }],
    node: undefined,
  });
});
