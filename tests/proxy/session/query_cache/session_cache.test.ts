/** The query cache and `read_consistency` in a session, message by message. */
import { expect, test } from "bun:test";
import { primaryPositionSql } from "../../../../core/failover/servers/fence_positions.ts";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import { encodeFrontend, type FrontendMessage } from "../../../../core/wire/frontend.ts";
import { QueryCache } from "../../../../proxy/query_cache/query_cache.ts";
import type { Fetched, SharedResults } from "../../../../proxy/query_cache/shared_results.ts";
import { Fixture, type FixtureOptions } from "../../../golden/fixture.ts";
import { runOn } from "../../catalog/fake_catalogs.ts";
import { cacheParams } from "../../query_cache/cache_params.ts";

/** A session with a primary and a standby that has replayed everything. */
function sceneOf(more: Partial<FixtureOptions> = {}, memory_cache_enabled = false) {
  const { readConsistency: read_consistency = "global" } = more;
  const params = { ...cacheParams, memory_cache_enabled, read_consistency };
  const cache = new QueryCache({ params, clock: () => 0 });
  const sent: string[] = [];
  const fences = { count: 0 };
  const fixture = new Fixture({
    nodes: 2,
    cache: memory_cache_enabled ? cache : undefined,
    readConsistency: "global",
    onNode: (node, bytes) => {
      const text = Buffer.from(bytes).toString("latin1");
      if (text.includes(primaryPositionSql)) fences.count++;
      if (text.includes("FROM t") && !text.includes("pg_catalog")) sent.push(`${node}`);
    },
    ...more,
  });
  const send = (...messages: FrontendMessage[]) => {
    fixture.send(Buffer.concat(messages.map(encodeFrontend)));
  };
  const database = cache.versions.database("db");
  return { cache, database, fixture, send, sent, fences };
}

/** As drivers send it. */
const unit = (sql: string): readonly FrontendMessage[] => [
  { kind: "Parse", statement: "", sql, parameterTypes: [] },
  {
    kind: "Bind",
    portal: "",
    statement: "",
    parameterFormats: [],
    parameters: [],
    resultFormats: [],
  },
  { kind: "Execute", portal: "", rowsMax: 0 },
  { kind: "Sync" },
];

test("a disconnected writer is tracked by its PID after the connection is gone", () => {
  let pid = 42;
  const { cache, fixture, send } = sceneOf({ pidOf: () => pid }, true);
  send({ kind: "Query", sql: "UPDATE t SET a = 1" });
  pid = 0;
  fixture.session.nodeLost(fixture.session.primaryLink, "lost");
  fixture.settle();
  expect(cache.orphans()).toEqual([42]);
});

test("a Bind that arrives after its Parse passes the fence again", () => {
  const { fixture, send, fences } = sceneOf();
  const sql = "SELECT n FROM t";
  send({ kind: "Parse", statement: "", sql, parameterTypes: [] }, { kind: "Flush" });
  fixture.settle();
  expect(fences.count).toBe(1);
  send(...unit(sql).slice(1));
  fixture.settle();
  expect(fences.count).toBe(2);
});

test.each([
  ["simple", [{ kind: "Query", sql: "SELECT n FROM t" }] as const],
  ["extended", unit("SELECT n FROM t")],
])("a cache hit in the %s protocol does not wait for the fence", (_, messages) => {
  const { cache, fixture, send, fences } = sceneOf({}, true);
  send(...messages);
  fixture.settle();
  fences.count = 0;
  send(...messages);
  expect([cache.hits, fences.count, fixture.session.busy]).toEqual([1, 0, false]);
});

test("the replay LSN is also queried with the query cache on", () => {
  const { fixture, send, sent } = sceneOf({}, true);
  send(...unit("SELECT n FROM t"));
  fixture.settle();
  expect(sent).toEqual(["1"]);
});

test("a memcached result that one query did not use is not served to the next", async () => {
  let now = 0;
  const clock = () => now;
  const fetches: ((result: Fetched) => void)[] = [];
  const shared = {
    isReady: true,
    fetch: () => new Promise<Fetched>((resolve) => fetches.push(resolve)),
  } as unknown as SharedResults;
  const cache = new QueryCache({ params: cacheParams, clock, shared: () => shared });
  const options = { nodes: 1, cache, clock, readConsistency: "eventual" } as const;
  const { fixture, send, sent } = sceneOf(options);
  const database = cache.versions.database("db");
  const read = () => {
    send({ kind: "Query", sql: "SELECT n FROM t" });
    fixture.settle();
  };
  const respond = async (result: Fetched) => {
    fetches.shift()?.(result);
    await Promise.resolve();
  };

  read();
  expect(fetches).toHaveLength(1);
  // A catalog check is due when the result arrives, and a commit begins during that check.
  now += 60_000;
  cache.tick();
  const bytes = encodeBackend({ kind: "CommandComplete", tag: "SELECT 0" });
  await respond({ kind: "hit", bytes });
  const commit = cache.versions.beginCommit(database, { kind: "tables", names: ["t"] });
  fixture.settle();
  expect(sent).toEqual(["0"]);
  cache.versions.endCommit(database, commit);

  read();
  await respond({ kind: "none" });
  fixture.settle();
  expect([cache.hits, sent]).toEqual([0, ["0", "0"]]);
});

test("session: cache hits and notifications count as seen", () => {
  const learns = {
    hit: ({ fixture, send }: ReturnType<typeof sceneOf>) => {
      send({ kind: "Query", sql: "SELECT n FROM t" });
      fixture.settle();
    },
    notified: ({ fixture }: ReturnType<typeof sceneOf>) => {
      const [primary] = fixture.nodes;
      const received = {
        kind: "NotificationResponse",
        processId: 7,
        channel: "u",
        payload: "",
      } as const;
      primary?.put(encodeBackend(received));
      if (primary !== undefined) fixture.arrive(primary);
    },
  };
  for (const [how, learn] of Object.entries(learns)) {
    const scene = sceneOf({ readConsistency: "session" }, true);
    const { fixture, send, fences } = scene;
    const fencesOf = (sql: string) => {
      fences.count = 0;
      send({ kind: "Query", sql });
      fixture.settle();
      return [how, fences.count];
    };
    const uncached = "SELECT n FROM t WHERE now() IS NULL";
    fencesOf("SELECT n FROM t");
    fencesOf(uncached);
    expect(fencesOf(uncached)).toEqual([how, 0]);
    learn(scene);
    expect(fencesOf(uncached)).toEqual([how, 1]);
  }
});

test("strict: nothing is answered from the cache", () => {
  const { fixture, send, sent } = sceneOf({ readConsistency: "strict" }, true);
  for (let i = 0; i < 3; i++) {
    send({ kind: "Query", sql: "SELECT n FROM t" });
    fixture.settle();
  }
  expect(sent).toHaveLength(3);
});

test("no catalog lookup runs on a standby if it would take the transaction's snapshot", () => {
  const requested: number[] = [];
  let now = 0;
  const { cache, fixture, send } = sceneOf({
    settings: { check_temp_table: "none" },
    clock: () => now,
    onNode: (node, bytes) => {
      if (Buffer.from(bytes).includes("'rowChecksum'")) requested.push(node);
    },
  });
  const run = (sql: string) => {
    cache.coarseNow = now += 5000;
    send({ kind: "Query", sql });
    fixture.settle();
  };
  run("SELECT n FROM t");
  run("SELECT n FROM t");
  expect(requested).toEqual([0, 1]);
  requested.length = 0;
  const { session } = fixture.router;
  for (const table of ["u", "w"]) {
    run("BEGIN");
    Object.assign(session, { isolation: "repeatable_read", readOnlyTransaction: true });
    run(`SELECT n FROM ${table}`);
    run("COMMIT");
  }
  // The block reads on the primary, whatever the catalogs say.
  expect(requested).toEqual([]);
});

test("a read survives an internal query lost with the primary", () => {
  const { fixture, send, sent } = sceneOf();
  send({ kind: "Query", sql: "SELECT n FROM t" });
  fixture.session.nodeLost(fixture.session.primaryLink, "lost");
  fixture.settle();
  expect(sent).toEqual([]);
  expect(Buffer.from(fixture.seen).toString("latin1")).toBe("");
});

test("the query cache detects external DDL after a second", () => {
  let now = 0;
  const { cache, fixture, send, sent } = sceneOf(
    { nodes: 1, readConsistency: "eventual", clock: () => now },
    true,
  );
  const read = (at: number) => {
    cache.coarseNow = now = at;
    send({ kind: "Query", sql: "SELECT n FROM t" });
    fixture.settle();
    return sent.length;
  };
  // The server no longer has this partition.
  const before = { relations: { t: {} }, inheritance: [["t", "u"]] as const };
  runOn(before, fixture.router.catalog.model.source.read(true));
  expect([0, 900, 1100, 1200, 5000].map(read)).toEqual([1, 1, 2, 2, 2]);
});
