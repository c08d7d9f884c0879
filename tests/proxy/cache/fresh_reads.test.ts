import { beforeAll, describe, expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import type { Changes } from "../../../core/sql/analysis/analyze.ts";
import { FreshReads } from "../../../proxy/cache/fresh_reads.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { StatementParser } from "../../../proxy/parser/parser.ts";
import { loaded } from "../catalog/fake_catalogs.ts";
import { cacheParams } from "./cache_params.ts";

const [first, second] = [nodeId(1), nodeId(2)];

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

const schema = {
  relations: { a: {}, b: {}, v: { kind: "v", reads: ["b"] }, w: { kind: "v", calls: ["f"] } },
  functions: {
    f: { takesRow: true, volatility: "s", source: "BEGIN RETURN (SELECT 1 FROM a); END" },
    made: { volatility: "i", language: "sql", source: "SELECT $1" },
  },
};

function scene(scope: "session" | "global") {
  let now = 0;
  const cache = new QueryCache({
    params: { ...cacheParams, memory_cache_enabled: false, read_consistency: scope },
    clock: () => now,
  });
  const database = cache.versions.database("db");
  const load = () => cache.useModel(database, ...loaded(schema, () => now));
  load();
  let connection = {};
  let uncommitted: Changes = { kind: "nothing" };
  let keepsSnapshot = false;
  cache.standbys.since(connection);
  const fresh = new FreshReads({
    cache,
    database,
    scope,
    session: {
      serverOf: (id) => id,
      openSince: () => cache.standbys.since(connection),
      reportsWalPosition: () => true,
      resume: () => {},
      canQuery: () => true,
      catalogFor: (analysis) =>
        analysis?.readTables[0]?.name === "unknown" ? [{ kind: "model" }] : database.catalog,
      analyzer: parser,
      uncommitted: () => uncommitted,
      keepsSnapshot: () => keepsSnapshot,
    },
  });
  const info = (sql: string) => parser.analysis(sql);
  return {
    cache,
    fresh,
    of: (sql: string, node = first) => {
      const isKnown = fresh.isFresh(info(sql), node);
      const found = fresh.of(info(sql), node);
      if (isKnown) expect(found).toBe("fresh");
      return found;
    },
    shows: (sql: string, node = first) => fresh.isFresh(info(sql), node),
    write(name: string): void {
      const flux = cache.versions.beginCommit(database, { kind: "tables", names: [name] });
      cache.versions.endCommit(database, flux);
    },
    begin: (name: string) => {
      const flux = cache.versions.beginCommit(database, { kind: "tables", names: [name] });
      return () => cache.versions.endCommit(database, flux);
    },
    /** All standbys have replayed everything. */
    replay(nodes = [first, second]): void {
      cache.standbys.recordPosition(cache.versions.now, { lsn: 100n, timeline: 1 });
      for (const node of nodes) cache.standbys.recordReplayed(node, { lsn: 100n, timeline: 1 });
    },
    /** In the transaction that the session is in. */
    changed(changes: Changes): void {
      uncommitted = changes;
    },
    /** The session begins a transaction of one snapshot. */
    repeatable(): void {
      keepsSnapshot = true;
    },
    /** Somebody has changed definitions. */
    redefine(): void {
      cache.versions.invalidate(database, { kind: "database", isDdl: true }, "definition");
      load();
    },
    /** The standbys were started again, and the session has new connections. */
    restart(): void {
      connection = {};
      cache.standbys.since(connection);
    },
    later: () => {
      now += 1000;
    },
  };
}

describe("global", () => {
  test("queries LSNs and uses a standby that has replayed them", () => {
    const { of, write, replay, cache } = scene("global");
    write("a");
    expect(of("SELECT * FROM a")).toEqual({ lookups: [{ kind: "position" }], node: undefined });
    cache.standbys.recordPosition(cache.versions.now, { lsn: 100n, timeline: 1 });
    expect(of("SELECT * FROM a")).toEqual({ lookups: [{ kind: "replayed" }], node: first });
    cache.standbys.recordReplayed(first, { lsn: 99n, timeline: 1 });
    expect(of("SELECT * FROM a")).toBe("stale");
    replay();
    expect(of("SELECT * FROM a")).toBe("fresh");
  });

  test("decides immediately whether a standby is fresh enough", () => {
    const { of, shows, write, replay } = scene("global");
    write("a");
    replay();
    expect(shows("SELECT * FROM a")).toBe(false); // what does it read?
    for (const table of ["a", "b"]) of(`SELECT * FROM ${table}`);
    expect(shows("SELECT * FROM a")).toBe(true);
    write("a");
    expect(shows("SELECT * FROM a")).toBe(false);
    expect(shows("SELECT * FROM b")).toBe(true);
  });

  test("a write of one table leaves reads of others where they are", () => {
    const { of, write, replay } = scene("global");
    write("a");
    replay();
    write("a");
    expect(of("SELECT * FROM b")).toBe("fresh");
    expect(of("SELECT * FROM v")).toBe("fresh");
    write("b");
    expect(of("SELECT * FROM v")).not.toBe("fresh");
  });

  test("a table whose name is in another encoding may be any", () => {
    const { of, write, replay } = scene("global");
    replay();
    expect(of("SELECT * FROM gr\ufffd\ufffde")).toBe("fresh");
    write("a");
    expect(of("SELECT * FROM gr\ufffd\ufffde")).not.toBe("fresh");
  });

  test("a read with unknown dependencies waits for all writes", () => {
    const { of, write, replay } = scene("global");
    replay();
    expect(of("SELECT * FROM w")).toBe("fresh");
    write("a");
    expect(of("SELECT * FROM w")).not.toBe("fresh");
    expect(of("SELECT b.f FROM b")).not.toBe("fresh");
    expect(of("SELECT b.i FROM b")).toBe("fresh");
    expect(of("SELECT 1")).toBe("fresh");
  });

  test("an in-flight commit may already be visible to others", () => {
    const { of, begin, replay } = scene("global");
    replay();
    const commit = begin("a");
    expect(of("SELECT * FROM a")).toBe("stale");
    expect(of("SELECT * FROM b")).toBe("fresh");
    commit();
    expect(of("SELECT * FROM a")).not.toBe("fresh");
  });
});

describe("changes unavailable on a standby", () => {
  test.each([
    "SELECT 'made'::regclass",
    "SELECT to_regclass('made')",
    "SELECT made(1)",
    "SELECT 'a'::mood",
  ])("unreplayed DDL: %s", (sql) => {
    const { of, replay, redefine } = scene("global");
    replay();
    expect(of(sql)).toBe("fresh");
    redefine();
    expect(of(sql)).not.toBe("fresh");
    expect(of("SELECT 1")).toBe("fresh");
    replay();
    expect(of(sql)).toBe("fresh");
  });

  test("the session's uncommitted changes", () => {
    for (const scope of ["session", "global"] as const) {
      const { of, replay, changed } = scene(scope);
      replay();
      changed({ kind: "tables", names: ["b"] });
      expect([of("SELECT * FROM v"), of("SELECT * FROM a")]).toEqual(["stale", "fresh"]);
      changed({ kind: "database", isDdl: true });
      expect([of("SELECT * FROM a"), of("SELECT * FROM unknown")]).toEqual(["stale", "stale"]);
      changed({ kind: "nothing" });
      expect(of("SELECT * FROM v")).toBe("fresh");
    }
  });
});

describe.each(["session", "global"] as const)(
  "%s: a standby may be ahead of the primary",
  (scope) => {
    test("for an in-flight commit, so it is not used", () => {
      const { of, begin, replay } = scene(scope);
      replay();
      const commit = begin("a");
      expect([of("SELECT * FROM a"), of("SELECT * FROM b")]).toEqual(["stale", "fresh"]);
      commit();
      replay();
      expect(of("SELECT * FROM a")).toBe("fresh");
    });

    test("for a commit during the read, which then waits for the primary", async () => {
      const { of, begin, replay, fresh } = scene(scope);
      replay();
      expect(of("SELECT * FROM a")).toBe("fresh");
      const [commit, another] = [begin("a"), begin("b")];
      fresh.onResponsesComplete();
      expect(fresh.isAhead).toBe(true);
      let isEven = false;
      const even = new Promise<void>((resolve) => fresh.whenVisible(resolve)).then(() => {
        isEven = true;
      });
      await Promise.resolve();
      expect(isEven).toBe(false);
      commit();
      await even;
      expect(fresh.isAhead).toBe(false);
      another();
    });

    test("but not if all data read was committed earlier", () => {
      const { of, begin, replay, fresh } = scene(scope);
      replay();
      expect(of("SELECT * FROM a")).toBe("fresh");
      begin("b");
      fresh.onResponsesComplete();
      begin("a");
      fresh.onResponsesComplete();
      expect(fresh.isAhead).toBe(false);
    });
  },
);

test("the snapshot of a replay LSN query may be too old", () => {
  const { of, write, replay, repeatable, fresh, cache } = scene("global");
  write("a");
  cache.standbys.recordPosition(cache.versions.now, { lsn: 100n, timeline: 1 });
  repeatable();
  expect(of("SELECT * FROM a")).toEqual({ lookups: [{ kind: "replayed" }], node: first });
  replay();
  expect(of("SELECT * FROM a")).toBe("stale");
  fresh.transactionEnded();
  expect(of("SELECT * FROM a")).toBe("fresh");
});

test.each(["session", "global"] as const)(
  "%s: a single-snapshot transaction starts on a node with all data it may read",
  (scope) => {
    const { of, write, replay, repeatable, fresh } = scene(scope);
    replay();
    write("a");
    fresh.onPrimaryResponse();
    expect([of("SELECT * FROM b"), of("SELECT 1")]).toEqual(["fresh", "fresh"]);
    repeatable();
    for (const first of ["SELECT * FROM b", "SELECT 1"]) expect(of(first)).not.toBe("fresh");
    fresh.transactionEnded();
    replay();
    for (const first of ["SELECT * FROM b", "SELECT 1"]) expect(of(first)).toBe("fresh");
  },
);

describe("fallback to another standby", () => {
  test.each(["session", "global"] as const)("%s: if that is known already", (scope) => {
    const { of, write, replay, fresh, cache } = scene(scope);
    write("a");
    fresh.onPrimaryResponse();
    replay([second]);
    cache.standbys.recordReplayed(first, { lsn: 99n, timeline: 1 });
    expect(of("SELECT * FROM a")).toBe("stale");
    expect(fresh.ofFallback(second)).toBe("fresh");
    write("a");
    fresh.onPrimaryResponse();
    cache.standbys.recordPosition(cache.versions.now, { lsn: 200n, timeline: 1 });
    cache.standbys.recordReplayed(first, { lsn: 199n, timeline: 1 });
    expect(of("SELECT * FROM a")).toBe("stale");
    expect(fresh.ofFallback(second)).toBe("stale");
  });

  test("but not for the session's own or in-flight changes", () => {
    const { of, begin, replay, changed, fresh } = scene("global");
    replay();
    changed({ kind: "tables", names: ["a"] });
    expect([of("SELECT * FROM a"), fresh.ofFallback(second)]).toEqual(["stale", "stale"]);
    changed({ kind: "nothing" });
    begin("a");
    expect([of("SELECT * FROM a"), fresh.ofFallback(second)]).toEqual(["stale", "stale"]);
  });

  test("nor when the snapshot has been taken", () => {
    const { of, write, replay, repeatable, fresh, cache } = scene("global");
    write("a");
    replay([second]);
    repeatable();
    expect(of("SELECT * FROM a")).toEqual({ lookups: [{ kind: "replayed" }], node: first });
    cache.standbys.recordReplayed(first, { lsn: 99n, timeline: 1 });
    expect([of("SELECT * FROM a"), fresh.ofFallback(second)]).toEqual(["stale", "stale"]);
  });

  test("session: the first standby must then catch up with it", () => {
    const { of, write, replay, fresh, cache } = scene("session");
    write("a");
    fresh.onPrimaryResponse();
    replay([second]);
    cache.standbys.recordReplayed(first, { lsn: 99n, timeline: 1 });
    write("b");
    replay([second]);
    expect([of("SELECT * FROM a"), fresh.ofFallback(second)]).toEqual(["stale", "fresh"]);
    expect(of("SELECT * FROM b", second)).toBe("fresh");
    expect(of("SELECT * FROM b", first)).not.toBe("fresh");
  });
});

test("continuous DDL does not block reads", () => {
  const { of } = scene("global");
  let rounds = 0;
  while (typeof of("SELECT * FROM unknown") === "object") expect(++rounds).toBeLessThan(100);
  expect(rounds).toBeGreaterThan(1);
});

describe("session", () => {
  test("a restarted standby must reach its earlier position", () => {
    const { of, write, replay, fresh, restart, cache } = scene("session");
    fresh.onPrimaryResponse();
    replay();
    write("a");
    expect(of("SELECT * FROM a")).toBe("fresh");
    restart();
    cache.standbys.recordReplayed(first, { lsn: 100n, timeline: 1 }); // as before the write
    expect(of("SELECT * FROM a")).not.toBe("fresh");
    replay();
    expect(of("SELECT * FROM a")).toBe("fresh");
  });

  test("other sessions' writes matter once this one may have seen them", () => {
    const { of, write, replay, fresh } = scene("session");
    write("a");
    expect(of("SELECT * FROM a")).toBe("fresh");
    fresh.onPrimaryResponse();
    expect(of("SELECT * FROM a")).not.toBe("fresh");
    replay();
    expect(of("SELECT * FROM a")).toBe("fresh");
    write("a");
    expect(of("SELECT * FROM a")).toBe("fresh");
  });

  test("another standby must catch up with the first", () => {
    const { of, write, replay } = scene("session");
    write("a");
    replay([first]);
    expect(of("SELECT * FROM a", first)).toBe("fresh");
    expect(of("SELECT * FROM a", second)).not.toBe("fresh");
  });

  test("a change that was being committed may have been seen", () => {
    const { of, begin, replay, fresh } = scene("session");
    const commit = begin("a");
    fresh.onPrimaryResponse();
    replay();
    expect(of("SELECT * FROM a")).toBe("stale");
    commit();
    expect(of("SELECT * FROM a")).not.toBe("fresh");
  });
});
