/** Internal queries pipelined with a commit, message by message. */
import { expect, test } from "bun:test";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { messageOf } from "../../golden/conversation.ts";
import { concat, Stage, type StageOptions } from "../../golden/stage.ts";
import { cacheParams } from "../cache/cache_params.ts";

const position = "pg_current_wal_insert_lsn";

function sceneOf(more: Partial<StageOptions> = {}) {
  let now = 0;
  const { readConsistency: read_consistency = "global" } = more;
  const params = { ...cacheParams, memory_cache_enabled: false, read_consistency };
  const cache = new QueryCache({ params, clock: () => now });
  /** What went to the primary, a text for each write. */
  const written: string[] = [];
  const stage = new Stage({
    nodes: 2,
    cache,
    readConsistency: read_consistency,
    onNode: (node, bytes) => {
      if (node === 0) written.push(Buffer.from(bytes).toString("latin1"));
    },
    ...more,
  });
  /** Returns how often the client waited for servers. */
  const say = (line: string): number => {
    stage.say(concat(line.split(" | ").map(messageOf)));
    return stage.countExchanges();
  };
  const pass = () => {
    now += 1000;
  };
  for (const sql of ["SELECT n FROM t", "INSERT INTO t VALUES (1)", "SELECT n FROM t"])
    say(`Q ${sql}`); // the catalogs have been asked
  pass();
  written.length = 0;
  return { cache, stage, say, pass, written };
}

const extended = (sql: string) => `P "" ${sql} | B "" "" | E "" | S`;
const write = "INSERT INTO t VALUES (1)";
const read = "Q SELECT n FROM t";

const commits: readonly (readonly [string, readonly string[], string])[] = [
  ["a statement of its own", [], `Q ${write}`],
  ["the same in the extended protocol", [], extended(write)],
  ["COMMIT", ["Q BEGIN", `Q ${write}`], "Q COMMIT"],
  ["COMMIT in the extended protocol", [extended("BEGIN"), extended(write)], extended("COMMIT")],
];

test.each(commits)("%s: the next read need not query the primary", (_, before, commit) => {
  const { say, pass, written } = sceneOf();
  for (const line of before) {
    say(line);
    pass();
  }
  expect(written.join()).not.toContain(position);
  written.length = 0;
  expect(say(commit)).toBe(1);
  expect(written.filter((bytes) => bytes.includes(position))).toHaveLength(1);
  written.length = 0;
  expect(say(read)).toBe(2); // the standby is asked how far it is, and then for the rows
  expect(written).toEqual([]);
});

test("the LSN query is periodically sent in the same write as the client's message", () => {
  const { say, pass, written } = sceneOf();
  say(`Q ${write}`);
  expect(written).toHaveLength(1);
  expect(written[0]).toMatch(/^Q.*INSERT INTO t.*pg_current_wal_insert_lsn/s);
  say(`Q ${write}`);
  expect(written[1]).not.toContain(position);
  pass();
  say(extended(write));
  expect(written).toHaveLength(3);
  expect(written[2]).toMatch(/^P.*INSERT INTO t.*pg_current_wal_insert_lsn/s);
});

test.each([
  ["a transaction follows", ["Q BEGIN", `Q ${write}`, "Q COMMIT AND CHAIN", `Q ${write}`]],
  ["the text may begin one", [`Q ${write}; BEGIN`]],
  ["the server reads data", ["Q COPY t FROM STDIN", "d 1", "c"]],
  ["nothing was written", ["Q BEGIN", "Q COMMIT", "Q BEGIN", `Q ${write}`, "Q ROLLBACK"]],
])("the LSN is not queried where %s", (_, lines) => {
  const { say, pass, written } = sceneOf();
  for (const line of lines) {
    say(line);
    pass();
  }
  expect(written.join()).not.toContain(position);
});

test("the LSN is not queried if it would be unused", () => {
  for (const more of [{ readConsistency: "eventual" }, { nodes: 1 }] as const) {
    const { say, written } = sceneOf(more);
    say(`Q ${write}`);
    expect(written.join()).not.toContain(position);
  }
});

test("the LSN does not cover later commits", () => {
  const { cache, stage, say, pass } = sceneOf();
  const { versions, standbys } = cache;
  const isKnown = () => standbys.knows(versions.now);
  say(`Q ${write}`);
  expect(isKnown()).toBe(true);
  pass();
  stage.say(messageOf(`Q ${write}`));
  const database = versions.database("db");
  versions.endFlux(database, versions.beginFlux(database, { kind: "tables", names: ["u"] }));
  stage.settle();
  expect(isKnown()).toBe(false);
  pass();
  say(`Q ${write} | Q ${write}`);
  expect(isKnown()).toBe(false);
  pass();
  say(`Q ${write}`);
  expect(isKnown()).toBe(true);
});

test("an error from the LSN query is ignored", () => {
  const { stage, say, pass } = sceneOf();
  const [primary] = stage.nodes;
  if (primary === undefined) throw new Error("no primary");
  const seen = stage.seen.length;
  stage.say(messageOf(`Q ${write}`));
  stage.hear(primary, 3); // the client's own, Parse and Bind
  const fields = Object.entries({ S: "ERROR", V: "ERROR", C: "57014", M: "cancelled" });
  primary.put(
    encodeBackend({
      kind: "ErrorResponse",
      fields: fields.map(([code, value]) => ({ code, value })),
    }),
  );
  primary.put(encodeBackend({ kind: "ReadyForQuery", status: "I" }));
  primary.server.run();
  stage.arrive(primary);
  const told = Buffer.from(stage.seen.slice(seen)).toString("latin1");
  expect(told).toContain("INSERT 0 1");
  expect(told).not.toContain("cancelled");
  expect(stage.session.busy).toBe(false);
  pass();
  expect(say(`Q ${write}`)).toBe(1);
  expect(say(read)).toBe(2);
});

test.each(commits)(
  "%s: lost writers are looked for after it, once a second",
  (_, before, commit) => {
    for (const readConsistency of ["eventual", "global"] as const) {
      const { cache, stage, say, written } = sceneOf({ readConsistency });
      const database = cache.versions.database("db");
      cache.abandon(database, cache.versions.beginFlux(database, { kind: "all" }), [], 7);
      const countAsked = () => written.filter((bytes) => bytes.includes("pg_stat_activity")).length;
      for (const line of before) say(line);
      expect(countAsked()).toBe(0);
      expect(say(commit)).toBe(1);
      say(`Q ${write}`);
      expect([countAsked(), stage.session.busy]).toEqual([1, false]);
    }
  },
);
