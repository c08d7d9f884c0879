/** What a client sends after the end of a lost transaction runs on the next primary. */
import { describe, expect, test } from "bun:test";
import { messagesIn } from "../../proxy/session/forwarding/unbegun.ts";
import { messageOf } from "./conversation.ts";
import { traceOf } from "./model/model_play.ts";
import { ModelPostgres } from "./model/model_postgres.ts";
import { ModelStore } from "./model/model_sql.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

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
  return { told: traceOf(server.run()), rows: store.rows };
}

function inTransaction(nodes: number, shares: boolean) {
  const stage = new Stage({ nodes, shares });
  const say = (chunk: string) => {
    stage.say(bytesOf(chunk));
    stage.settle();
  };
  say(opening);
  return { stage, say };
}

function lose({ nodes, session }: Stage): void {
  const primary = nodes[0] as StageNode;
  primary.gone = true;
  session.nodeLost(primary.link, "lost");
}

function replacePrimary(stage: Stage): void {
  const [, standby] = stage.nodes;
  if (standby === undefined) stage.renew(0);
  else stage.promote(standby);
  stage.settle();
}

/** A session whose client has been told that its transaction is lost. */
function afterLoss(nodes: number, shares: boolean) {
  const { stage, say } = inTransaction(nodes, shares);
  lose(stage);
  say(`Q ${write}`);
  const from = stage.seen.length;
  const told = () => traceOf(messagesIn(stage.seen.subarray(from)));
  return { stage, say, told };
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
    const { stage, say, told } = afterLoss(nodes, shares);
    for (const chunk of chunks) say(chunk);
    replacePrimary(stage);
    const codes = (lines: readonly string[]) => lines.map((line) => line.replace(/ M ".*/, ""));
    const expected = alone(chunks);
    expect(codes(told())).toEqual(codes(expected.told));
    expect(stage.store.rows).toBe(expected.rows);
  });

  test("a request does not belong to the transaction that a lost COMMIT before it ends", () => {
    const { stage, say } = inTransaction(nodes, shares);
    stage.say(bytesOf('P "" COMMIT'));
    lose(stage);
    stage.say(bytesOf(`B "" "" | E "" | ${run(write)} | S | ${run(write)} | S`));
    stage.settle();
    replacePrimary(stage);
    say("Q ROLLBACK");
    expect(Buffer.from(stage.seen).toString()).not.toContain("25P02");
    expect(stage.store.rows).toBe(1);
  });

  describe.each(["before", "behind"])("the primary is lost %s the requests", (when) => {
    function play(first: string) {
      const { stage, say } = inTransaction(nodes, shares);
      say('P "b" BEGIN | S');
      if (when === "before") lose(stage);
      stage.say(bytesOf(`${run("COMMIT")} | ${first} | S | ${run(write)} | S | Q ${write}`));
      if (when === "behind") lose(stage);
      stage.settle();
      replacePrimary(stage);
      say("Q ROLLBACK");
      return stage;
    }

    test.each([run("BEGIN"), `B "" "b" | E "" | ${run(write)}`, "Q BEGIN"])(
      "no write is committed after %j, which the error of a COMMIT skips",
      (begin) => {
        const stage = play(begin);
        expect(stage.ended).toBeUndefined();
        expect(stage.store.rows).toBe(0);
      },
    );

    test("a transaction that is skipped as a whole does not affect the next requests", () => {
      const stage = play(["BEGIN", write, "ROLLBACK"].map(run).join(" | "));
      expect(Buffer.from(stage.seen).toString()).not.toContain("25P02");
    });
  });

  test("a Sync after an answered ROLLBACK needs no primary", () => {
    const { say, told } = afterLoss(nodes, shares);
    const chunks = [`${run("ROLLBACK")} | H`, "S"];
    for (const chunk of chunks) say(chunk);
    expect(told()).toEqual(alone(chunks).told);
  });
});
