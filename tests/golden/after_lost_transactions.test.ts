/** What a client sends after the end of a lost transaction runs on the next primary. */

import { describe, expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode, messagesIn } from "./fixture.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { traceOf } from "./model/model_runner.ts";
import { ModelStore } from "./model/model_sql.ts";

const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));
const run = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const write = "INSERT INTO t VALUES (1)";
const opening = `P "w" ${write} | S | Q BEGIN | Q ${write}`;

/** The answers of one server whose transaction has failed, and its rows afterwards. */
function alone(chunks: readonly string[]) {
  const store = new ModelStore();
  const server = new ModelPostgres({ store });
  server.feed(bytesOf(`${opening} | Q SELECT 1/0`));
  server.run();
  for (const chunk of chunks) server.feed(bytesOf(chunk));
  return { received: traceOf(server.run()), rows: store.rows };
}

function inTransaction(nodes: number, shares: boolean) {
  const fixture = new Fixture({ nodes, shares });
  const send = (chunk: string) => {
    fixture.send(bytesOf(chunk));
    fixture.settle();
  };
  send(opening);
  return { fixture, send };
}

function lose({ nodes, session }: Fixture): void {
  const primary = nodes[0] as FixtureNode;
  primary.gone = true;
  session.nodeLost(primary.link, "lost");
}

function replacePrimary(fixture: Fixture): void {
  const [, standby] = fixture.nodes;
  if (standby === undefined) fixture.renew(0);
  else fixture.promote(standby);
  fixture.settle();
}

/** A session whose client has been told that its transaction is lost. */
function afterLoss(nodes: number, shares: boolean) {
  const { fixture, send } = inTransaction(nodes, shares);
  lose(fixture);
  send(`Q ${write}`);
  const from = fixture.seen.length;
  const received = () => traceOf(messagesIn(fixture.seen.subarray(from)));
  return { fixture, send, received };
}

describe.each([
  [1, false],
  [2, false],
  [1, true],
  [2, true],
])("with %d nodes, and shared connections: %p", (nodes, shares) => {
  test.each([
    [[`${run("ROLLBACK")} | ${run(write)} | S | ${run(write)} | S`]],
    [[`${run("COMMIT")} | B "" "w" | E "" | S | Q ${write}`]],
    [[`${run("ROLLBACK")} | ${run("BEGIN")} | ${run(write)} | S | Q ${write} | Q ROLLBACK`]],
    [[`${run("ROLLBACK")} | ${run(write)} | ${run("SELECT 1/0")} | S | Q ${write}`]],
    [[`${run("ROLLBACK")} | ${run("SELECT n FROM t")} | S`]],
    [[`${run("ROLLBACK")} | Q ${write} | Q ${write}`]],
    [[`${run("ROLLBACK")} | C S "w" | P "w" SELECT 1 | S | B "" "w" | E "" | S`]],
    [[`${run("ROLLBACK")} | H`, `${run(write)} | H`, "S"]],
    [[`${run(write)} | ${run("ROLLBACK")} | S | ${run("ROLLBACK")} | ${run(write)} | S`]],
  ])("%j is answered as after any failed transaction", (chunks) => {
    const { fixture, send, received } = afterLoss(nodes, shares);
    for (const chunk of chunks) send(chunk);
    replacePrimary(fixture);
    const codes = (lines: readonly string[]) => lines.map((line) => line.replace(/ M ".*/, ""));
    const expected = alone(chunks);
    expect(codes(received())).toEqual(codes(expected.received));
    expect(fixture.store.rows).toBe(expected.rows);
  });

  test("a request does not belong to the transaction that a lost COMMIT before it ends", () => {
    const { fixture, send } = inTransaction(nodes, shares);
    fixture.send(bytesOf('P "" COMMIT'));
    lose(fixture);
    fixture.send(bytesOf(`B "" "" | E "" | ${run(write)} | S | ${run(write)} | S`));
    fixture.settle();
    replacePrimary(fixture);
    send("Q ROLLBACK");
    expect(Buffer.from(fixture.seen).toString()).not.toContain("25P02");
    expect(fixture.store.rows).toBe(1);
  });

  describe.each(["before", "behind"])("the primary is lost %s the requests", (when) => {
    function runScenario(first: string) {
      const { fixture, send } = inTransaction(nodes, shares);
      send('P "b" BEGIN | S');
      if (when === "before") lose(fixture);
      fixture.send(bytesOf(`${run("COMMIT")} | ${first} | S | ${run(write)} | S | Q ${write}`));
      if (when === "behind") lose(fixture);
      fixture.settle();
      replacePrimary(fixture);
      send("Q ROLLBACK");
      return fixture;
    }

    test.each([run("BEGIN"), `B "" "b" | E "" | ${run(write)}`, "Q BEGIN"])(
      "no write is committed after %j, which the error of a COMMIT skips",
      (begin) => {
        const fixture = runScenario(begin);
        expect(fixture.ended).toBeUndefined();
        expect(fixture.store.rows).toBe(0);
      },
    );

    test("a transaction that is skipped as a whole does not affect the next requests", () => {
      const fixture = runScenario(["BEGIN", write, "ROLLBACK"].map(run).join(" | "));
      expect(Buffer.from(fixture.seen).toString()).not.toContain("25P02");
    });
  });

  test("a Sync after an answered ROLLBACK needs no primary", () => {
    const { send, received } = afterLoss(nodes, shares);
    const chunks = [`${run("ROLLBACK")} | H`, "S"];
    for (const chunk of chunks) send(chunk);
    expect(received()).toEqual(alone(chunks).received);
  });
});
