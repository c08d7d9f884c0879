/** Internal queries pipelined with a commit, message by message. */
import { expect, test } from "bun:test";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { messageOf } from "../../golden/conversation.ts";
import { concat, Fixture, type FixtureOptions } from "../../golden/fixture.ts";
import { cacheParams } from "../cache/cache_params.ts";

const position = "pg_current_wal_insert_lsn";

function sceneOf(more: Partial<FixtureOptions> = {}) {
  let now = 0;
  const { readConsistency: read_consistency = "global" } = more;
  const params = { ...cacheParams, memory_cache_enabled: false, read_consistency };
  const cache = new QueryCache({ params, clock: () => now });
  /** What went to the primary, a text for each write. */
  const written: string[] = [];
  const fixture = new Fixture({
    nodes: 2,
    cache,
    readConsistency: read_consistency,
    onNode: (node, bytes) => {
      if (node === 0) written.push(Buffer.from(bytes).toString("latin1"));
    },
    ...more,
  });
  /** Returns how often the client waited for servers. */
  const send = (line: string): number => {
    fixture.send(concat(line.split(" | ").map(messageOf)));
    return fixture.countRoundTrips();
  };
  const pass = () => {
    now += 1000;
  };
  for (const sql of ["SELECT n FROM t", "INSERT INTO t VALUES (1)", "SELECT n FROM t"])
    send(`Q ${sql}`); // the catalogs have been asked
  pass();
  written.length = 0;
  return { cache, fixture, send, pass, written };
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
  const { send, pass, written } = sceneOf();
  for (const line of before) {
    send(line);
    pass();
  }
  expect(written.join()).not.toContain(position);
  written.length = 0;
  expect(send(commit)).toBe(1);
  expect(written.filter((bytes) => bytes.includes(position))).toHaveLength(1);
  written.length = 0;
  expect(send(read)).toBe(2); // the standby is asked how far it is, and then for the rows
  expect(written).toEqual([]);
});

test("the LSN query is periodically sent in the same write as the client's message", () => {
  const { send, pass, written } = sceneOf();
  send(`Q ${write}`);
  expect(written).toHaveLength(1);
  expect(written[0]).toMatch(/^Q.*INSERT INTO t.*pg_current_wal_insert_lsn/s);
  send(`Q ${write}`);
  expect(written[1]).not.toContain(position);
  pass();
  send(extended(write));
  expect(written).toHaveLength(3);
  expect(written[2]).toMatch(/^P.*INSERT INTO t.*pg_current_wal_insert_lsn/s);
});

test.each([
  ["a transaction follows", ["Q BEGIN", `Q ${write}`, "Q COMMIT AND CHAIN", `Q ${write}`]],
  ["the text may begin one", [`Q ${write}; BEGIN`]],
  ["the server reads data", ["Q COPY t FROM STDIN", "d 1", "c"]],
  ["nothing was written", ["Q BEGIN", "Q COMMIT", "Q BEGIN", `Q ${write}`, "Q ROLLBACK"]],
])("the LSN is not queried where %s", (_, lines) => {
  const { send, pass, written } = sceneOf();
  for (const line of lines) {
    send(line);
    pass();
  }
  expect(written.join()).not.toContain(position);
});

test("the LSN is not queried if it would be unused", () => {
  for (const more of [{ readConsistency: "eventual" }, { nodes: 1 }] as const) {
    const { send, written } = sceneOf(more);
    send(`Q ${write}`);
    expect(written.join()).not.toContain(position);
  }
});

test("the LSN does not cover later commits", () => {
  const { cache, fixture, send, pass } = sceneOf();
  const { versions, standbys } = cache;
  const isKnown = () => standbys.hasPosition(versions.now);
  send(`Q ${write}`);
  expect(isKnown()).toBe(true);
  pass();
  fixture.send(messageOf(`Q ${write}`));
  const database = versions.database("db");
  versions.endCommit(database, versions.beginCommit(database, { kind: "tables", names: ["u"] }));
  fixture.settle();
  expect(isKnown()).toBe(false);
  pass();
  send(`Q ${write} | Q ${write}`);
  expect(isKnown()).toBe(false);
  pass();
  send(`Q ${write}`);
  expect(isKnown()).toBe(true);
});

test("an error from the LSN query is ignored", () => {
  const { fixture, send, pass } = sceneOf();
  const [primary] = fixture.nodes;
  if (primary === undefined) throw new Error("no primary");
  const seen = fixture.seen.length;
  fixture.send(messageOf(`Q ${write}`));
  fixture.receive(primary, 3); // the client's own, Parse and Bind
  const fields = Object.entries({ S: "ERROR", V: "ERROR", C: "57014", M: "cancelled" });
  primary.put(
    encodeBackend({
      kind: "ErrorResponse",
      fields: fields.map(([code, value]) => ({ code, value })),
    }),
  );
  primary.put(encodeBackend({ kind: "ReadyForQuery", status: "I" }));
  primary.server.run();
  fixture.arrive(primary);
  const received = Buffer.from(fixture.seen.slice(seen)).toString("latin1");
  expect(received).toContain("INSERT 0 1");
  expect(received).not.toContain("cancelled");
  expect(fixture.session.busy).toBe(false);
  pass();
  expect(send(`Q ${write}`)).toBe(1);
  expect(send(read)).toBe(2);
});

test.each(commits)(
  "%s: lost writers are looked for after it, once a second",
  (_, before, commit) => {
    for (const readConsistency of ["eventual", "global"] as const) {
      const { cache, fixture, send, written } = sceneOf({ readConsistency });
      const database = cache.versions.database("db");
      cache.abandon(database, cache.versions.beginCommit(database, { kind: "all" }), [], 7);
      const countQueries = () =>
        written.filter((bytes) => bytes.includes("pg_stat_activity")).length;
      for (const line of before) send(line);
      expect(countQueries()).toBe(0);
      expect(send(commit)).toBe(1);
      send(`Q ${write}`);
      expect([countQueries(), fixture.session.busy]).toEqual([1, false]);
    }
  },
);

test("the LSN query after DDL is not rate-limited", () => {
  const { cache, send } = sceneOf();
  for (const name of ["a", "b"]) send(`Q CREATE TABLE ${name} ()`);
  expect(cache.standbys.hasPosition(cache.versions.now)).toBe(true);
});
