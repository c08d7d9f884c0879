/**
 * A cancel request hits a deferred BEGIN. The client sees what it would see if the request had hit
 * its statement on a direct connection, and the connection stays.
 */

import { describe, expect, test } from "bun:test";
import { errorResponse } from "../../core/wire/backend.ts";
import { StatementCache } from "../../proxy/session/statements/statement_cache.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { enablePooling } from "./mock_leases.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { traceOf } from "./model/model_runner.ts";
import { ModelStore } from "./model/model_sql.ts";

const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceled" });
const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));
const run = (sql: string, name = "") => `P "${name}" ${sql} | B "" "${name}" | E ""`;
const write = "INSERT INTO t VALUES (1)";
const read = "SELECT n FROM t";
const local = "SET LOCAL work_mem = '1MB'";

/** The session learns what it asks the catalogs, so that a statement follows its BEGIN at once. */
const first = [
  "Q BEGIN",
  `Q ${read}`,
  `Q ${write}`,
  "Q ROLLBACK",
  `P "w" ${write} | P "r" ${read} | S`,
];
const openings = [
  ["Q BEGIN"],
  [`${run("BEGIN")} | S`],
  [`${run("BEGIN", "b")} | S`],
  [run("BEGIN")],
];
/** The transaction has failed and can be ended, and each name can be used as on PostgreSQL. */
const afterwards = [
  ...["S", `Q ${write}`, "Q COMMIT", `Q ${read}`],
  ...['P "n" SELECT 1 | S', 'B "" "b" | E "" | S', "Q ROLLBACK"],
];

function alone(before: readonly string[], output: string, after = 0): readonly string[] {
  const server = new ModelPostgres({ store: new ModelStore() });
  for (const line of before) server.feed(bytesOf(line));
  server.run();
  server.failAfter(after, cancelled);
  for (const line of [output, ...afterwards]) server.feed(bytesOf(line));
  return traceOf(server.run());
}

function newFixture(isSharing: boolean) {
  const statements = isSharing
    ? enablePooling([new StatementCache(), new StatementCache()])
    : undefined;
  const fixture = new Fixture({ nodes: 2, shares: true, statements });
  const send = (lines: readonly string[]) => {
    for (const line of lines) {
      fixture.send(bytesOf(line));
      fixture.settle();
    }
  };
  return { fixture, send };
}

describe.each([
  `Q ${write}`,
  `Q ${write} | Q ${write} | Q ${write}`,
  `Q ${write} | Q COMMIT | Q ${write}`,
  `Q ${write} | ${run(write)} | S`,
  `${run(write)} | H`,
  `${run(write)} | Q ${write} | S`,
  `${run(write, "n")} | S | ${run(write)} | S`,
  `${run(write)} | S | ${run("COMMIT")} | S | B "" "" | E "" | S`,
  `${run(write)} | S | C S "b" | S | Q ROLLBACK`,
  'B "" "w" | E "" | S',
  "Q SAVEPOINT a",
  `Q SAVEPOINT a | ${run(write)} | S`,
  `${run("SAVEPOINT a")} | ${run(read)} | S`,
  `Q ${write} | Q COMMIT | Q BEGIN | Q ${write}`,
  `Q ${write}; ${write}`,
  "Q SET work_mem = '1MB'",
  `Q ${local} | Q ${write} | Q COMMIT`,
  `Q ${local} | Q ${local} | Q SAVEPOINT a | Q ${read}`,
  `${run(local)} | ${run(local, "n")} | ${run(write)} | ${run("COMMIT")} | S`,
  `${run(local)} | S | ${run(read)} | S | ${run("COMMIT")} | S`,
  `Q ${read}`,
  `Q ${read} | Q ${read} | Q COMMIT`,
  `${run(read)} | S | ${run(read, "n")} | S | Q ${read}`,
  'B "" "r" | E "" | S',
])("before %s", (output) => {
  test.each(openings.map((opening) => [opening]))("%j", (opening) => {
    const expected = alone([...first, ...opening], output);
    for (const isSharing of [true, false])
      for (const after of [0, 1, 2])
        for (const size of [undefined, 3]) {
          const { fixture, send } = newFixture(isSharing);
          send([...first, ...opening]);
          const from = fixture.seen.length;
          fixture.send(bytesOf(output));
          fixture.runTasks();
          const node = fixture.nodes.find(({ idle }) => !idle) as FixtureNode;
          // BEGIN as a Query has only one answer before its ReadyForQuery.
          node.server.failAfter(node.link.queue.peek()?.kind === "Query" ? 0 : after, cancelled);
          while (!node.idle) fixture.receive(node, undefined, size);
          fixture.settle();
          send(afterwards);
          expect(fixture.dropped).toEqual([]);
          expect(traceOf(messagesIn(fixture.seen.subarray(from)))).toEqual([...expected]);
        }
  });
});

test.each([
  `Q BEGIN | Q ${write} | Q COMMIT | Q BEGIN | Q ${write}`,

  `${run("BEGIN")} | ${run(write)} | ${run("COMMIT")} | S | Q BEGIN | Q ${write} | Q ${read}`,
  `${run("BEGIN")} | ${run(write)} | ${run("COMMIT")} | ${run("BEGIN")} | ${run(write)} | S`,
])(
  "the BEGIN of %s goes to the primary immediately, and may be cancelled like any message",
  (output) => {
    for (const after of output.startsWith("Q") ? [0, 2, 4] : [0, 1, 2, 3, 5, 6, 7, 8]) {
      const { fixture, send } = newFixture(true);
      send(first);
      const from = fixture.seen.length;
      fixture.nodes[0]?.server.failAfter(after, cancelled);
      send([output, ...afterwards]);
      expect(fixture.dropped).toEqual([]);
      expect(traceOf(messagesIn(fixture.seen.subarray(from)))).toEqual([
        ...alone(first, output, after),
      ]);
    }
  },
);

test("a write waits for a BEGIN that was sent without a statement", () => {
  const { fixture, send } = newFixture(true);
  send([...first, "Q BEGIN"]);
  const [primary] = fixture.nodes as [FixtureNode];
  fixture.advanceTime();
  primary.server.failAfter(0, cancelled);
  send([`Q ${write}`, "Q ROLLBACK"]);
  const from = fixture.seen.length;
  send([`Q ${read}`]);
  expect(traceOf(messagesIn(fixture.seen.subarray(from)))).toContain("B\t11\tDataRow\t 1 1 '0'");
  expect(fixture.dropped).toEqual([]);
});
