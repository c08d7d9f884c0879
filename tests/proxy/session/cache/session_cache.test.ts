/** `read_consistency` in a session, message by message. */
import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import { encodeFrontend, type FrontendMessage } from "../../../../core/wire/frontend.ts";
import { QueryCache } from "../../../../proxy/cache/query_cache.ts";
import { Stage, type StageOptions } from "../../../golden/stage.ts";
import { cacheParams } from "../../cache/cache_params.ts";

/** A session with a primary and a standby that has replayed everything. */
function sceneOf(more: Partial<StageOptions> = {}, memory_cache_enabled = false) {
  const { readConsistency: read_consistency = "global" } = more;
  const params = { ...cacheParams, memory_cache_enabled, read_consistency };
  const cache = new QueryCache({ params, clock: () => 0 });
  const sent: string[] = [];
  const stage = new Stage({
    nodes: 2,
    cache,
    readConsistency: "global",
    onNode: (node, bytes) => {
      const text = Buffer.from(bytes).toString("latin1");
      if (text.includes("FROM t") && !text.includes("pg_catalog")) sent.push(`${node}`);
    },
    ...more,
  });
  const say = (...messages: FrontendMessage[]) => {
    stage.say(Buffer.concat(messages.map(encodeFrontend)));
  };
  const database = cache.versions.database("db");
  return { cache, database, stage, say, sent };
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
  const { cache, stage, say } = sceneOf({ pidOf: () => pid });
  say({ kind: "Query", sql: "UPDATE t SET a = 1" });
  pid = 0;
  stage.session.nodeLost(stage.session.primaryLink, "lost");
  stage.settle();
  expect(cache.orphans()).toEqual([42]);
});

test("a statement parsed before another client's commit still sees it", () => {
  const { cache, database, stage, say, sent } = sceneOf();
  const sql = "SELECT n FROM t";
  say({ kind: "Parse", statement: "", sql, parameterTypes: [] }, { kind: "Flush" });
  stage.settle();
  expect(sent).toEqual(["1"]);
  const flux = cache.versions.beginFlux(database, { kind: "tables", names: ["t"] });
  cache.versions.endFlux(database, flux);
  say(...unit(sql).slice(1));
  stage.settle();
  expect(sent).toEqual(["1", "0"]);
});

test("the replay LSN is also queried with the query cache on", () => {
  const { stage, say, sent } = sceneOf({}, true);
  say(...unit("SELECT n FROM t"));
  stage.settle();
  expect(sent).toEqual(["1"]);
});

test("session: cache hits and notifications count as seen", () => {
  const learns = {
    kept: ({ stage, say }: ReturnType<typeof sceneOf>) => {
      say({ kind: "Query", sql: "SELECT n FROM t" });
      stage.settle();
    },
    notified: ({ stage }: ReturnType<typeof sceneOf>) => {
      const [primary] = stage.nodes;
      const told = {
        kind: "NotificationResponse",
        processId: 7,
        channel: "u",
        payload: "",
      } as const;
      primary?.put(encodeBackend(told));
      if (primary !== undefined) stage.arrive(primary);
    },
  };
  for (const [how, learn] of Object.entries(learns)) {
    const scene = sceneOf({ readConsistency: "session" }, true);
    const { cache, database, stage, say, sent } = scene;
    say({ kind: "Query", sql: "SELECT n FROM t" });
    stage.settle();
    const flux = cache.versions.beginFlux(database, { kind: "tables", names: ["u"] });
    cache.versions.endFlux(database, flux);
    cache.standbys.notePosition(0, undefined); // it is too early to ask for one again
    const read = () => {
      sent.length = 0;
      say({ kind: "Query", sql: "SELECT n FROM t, u" });
      stage.settle();
      return [how, ...sent];
    };
    expect(read()).toEqual([how, "1"]);
    learn(scene);
    expect(read()).toEqual([how, "0"]);
  }
});

test("strict: nothing is answered from the cache", () => {
  const { stage, say, sent } = sceneOf({ readConsistency: "strict" }, true);
  for (let i = 0; i < 3; i++) {
    say({ kind: "Query", sql: "SELECT n FROM t" });
    stage.settle();
  }
  expect(sent).toHaveLength(3);
});

test("strict: a statement parsed on another node is prepared again, without a lookup loop", () => {
  const { stage, say, sent } = sceneOf({ readConsistency: "strict", nodes: 3 });
  const [parse, ...run] = unit("SELECT n FROM t");
  const { session } = stage.router;
  session.loadBalanceNode = nodeId(1);
  say(parse as FrontendMessage, { kind: "Sync" });
  stage.settle();
  session.loadBalanceNode = nodeId(2);
  say(...run);
  stage.settle();
  expect(sent).toEqual(["1", "2"]);
  expect(stage.session.busy).toBe(false);
});

test("no catalog lookup runs on a standby if it would take the transaction's snapshot", () => {
  const asked: number[] = [];
  const { stage, say } = sceneOf({
    settings: { relcache_query_target: "load_balance_node", check_temp_table: "none" },
    onNode: (node, bytes) => {
      if (Buffer.from(bytes).includes("pg_catalog.pg_class")) asked.push(node);
    },
  });
  const run = (sql: string) => {
    say({ kind: "Query", sql });
    stage.settle();
  };
  run("SELECT n FROM t");
  expect(asked).toContain(1);
  asked.length = 0;
  const { session } = stage.router;
  for (const table of ["u", "w"]) {
    run("BEGIN");
    Object.assign(session, { isolation: "repeatable_read", readOnlyTransaction: true });
    run(`SELECT n FROM ${table}`);
    run("COMMIT");
  }
  expect(asked).toContain(0);
  expect(asked).not.toContain(1);
});

test("a read survives an internal query lost with the primary", () => {
  const { stage, say, sent } = sceneOf();
  say({ kind: "Query", sql: "SELECT n FROM t" });
  stage.session.nodeLost(stage.session.primaryLink, "lost");
  stage.settle();
  expect(sent).toEqual([]);
  expect(Buffer.from(stage.seen).toString("latin1")).toBe("");
});

test("the query cache detects external DDL after a minute", () => {
  const { cache, database, stage, say, sent } = sceneOf(
    { nodes: 1, readConsistency: "eventual" },
    true,
  );
  const read = (now: number) => {
    cache.coarseNow = now;
    say({ kind: "Query", sql: "SELECT n FROM t" });
    stage.settle();
    return sent.length;
  };
  // The server knows of no such partition.
  cache.learn(
    database,
    { odd: false, wild: [], kin: [["t", "u"]], follows: [], rowFunctions: [] },
    database.generation,
  );
  expect([0, 1000, 61_000, 62_000].map(read)).toEqual([1, 1, 2, 2]);
  const { catalog } = database;
  expect(read(130_000)).toBe(2);
  expect(database.catalog).toBe(catalog);
});
