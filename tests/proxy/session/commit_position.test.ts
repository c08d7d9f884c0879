/** The check for orphaned writers that is pipelined with a commit, message by message. */
import { expect, test } from "bun:test";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { QueryCache } from "../../../proxy/query_cache/query_cache.ts";
import { messageOf } from "../../golden/conversation.ts";
import { concat, Fixture } from "../../golden/fixture.ts";
import { cacheParams } from "../query_cache/cache_params.ts";

function sceneOf() {
  let now = 0;
  const cache = new QueryCache({ params: cacheParams, clock: () => now });
  /** What went to the primary, a text for each write. */
  const written: string[] = [];
  const fixture = new Fixture({
    nodes: 2,
    cache,
    onNode: (node, bytes) => {
      if (node === 0) written.push(Buffer.from(bytes).toString("latin1"));
    },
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
  const database = cache.versions.database("db");
  cache.abandon(database, cache.versions.beginCommit(database, { kind: "all" }), [], 7);
  const countChecks = () => written.filter((bytes) => bytes.includes("pg_stat_activity")).length;
  return { fixture, send, pass, countChecks };
}

const extended = (sql: string) => `P "" ${sql} | B "" "" | E "" | S`;
const write = "INSERT INTO t VALUES (1)";

const commits: readonly (readonly [string, readonly string[], string])[] = [
  ["a statement of its own", [], `Q ${write}`],
  ["the same in the extended protocol", [], extended(write)],
  ["COMMIT", ["Q BEGIN", `Q ${write}`], "Q COMMIT"],
  ["COMMIT in the extended protocol", [extended("BEGIN"), extended(write)], extended("COMMIT")],
];

test.each(commits)("%s: the check follows it, once a second", (_, before, commit) => {
  const { fixture, send, countChecks } = sceneOf();
  for (const line of before) send(line);
  expect(countChecks()).toBe(0);
  expect(send(commit)).toBe(1);
  send(`Q ${write}`);
  expect([countChecks(), fixture.session.busy]).toEqual([1, false]);
});

test.each([
  ["a transaction follows", ["Q BEGIN", `Q ${write}`, "Q COMMIT AND CHAIN", `Q ${write}`]],
  ["the text may begin one", [`Q ${write}; BEGIN`]],
  ["the server reads data", ["Q COPY t FROM STDIN", "d 1", "c"]],
  ["nothing was written", ["Q BEGIN", "Q COMMIT", "Q BEGIN", `Q ${write}`, "Q ROLLBACK"]],
])("no check is sent where %s", (_, lines) => {
  const { send, pass, countChecks } = sceneOf();
  for (const line of lines) {
    send(line);
    pass();
  }
  expect(countChecks()).toBe(0);
});

test("an error from the check is ignored", () => {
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
});
