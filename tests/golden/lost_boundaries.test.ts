/** The primary is lost while a BEGIN or a COMMIT is in progress. */
import { describe, expect, test } from "bun:test";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const write = "INSERT INTO t VALUES (1)";

describe.each([false, true])("with shared connections: %p", (shares) => {
  /** The status in each ReadyForQuery for `unanswered`. */
  function statusesOf(answered: readonly string[], unanswered: readonly string[]): string {
    const told: Uint8Array[] = [];
    const stage = new Stage({
      nodes: 1,
      shares,
      onClient: (bytes) => void told.push(bytes.slice()),
    });
    stage.say(concat(answered.map(messageOf)));
    stage.settle();
    told.length = 0;
    stage.say(concat(unanswered.map(messageOf)));
    const primary = stage.nodes[0] as StageNode;
    primary.gone = true;
    stage.session.nodeLost(primary.link, "lost");
    stage.settle();
    expect(Buffer.concat(told).toString()).toContain("57P01");
    const frames = [...new FrameDecoder({ bodySizeMax: 0xffff }).push(concat(told))];
    return Buffer.concat(
      frames.filter(({ type }) => type === 0x5a).map(({ body }) => body),
    ).toString();
  }

  /** The primary has run all of `pipeline`, and is lost when it has answered so many messages. The standby answers later. */
  function toldOf(pipeline: readonly string[], answers: number, nodes: number): string {
    const told: Uint8Array[] = [];
    const stage = new Stage({ nodes, shares, onClient: (bytes) => void told.push(bytes.slice()) });
    const primary = stage.nodes[0] as StageNode;
    stage.say(concat(["Q BEGIN", `Q ${write}`].map(messageOf)));
    stage.settle();
    stage.say(concat(pipeline.map(messageOf)));
    stage.runTasks();
    stage.hear(primary, answers);
    primary.work();
    primary.gone = true;
    stage.session.nodeLost(primary.link, "lost");
    stage.settle();
    return Buffer.concat(told).toString();
  }

  test("writes after an answered COMMIT leave no transaction", () => {
    expect(toldOf(["Q COMMIT", `Q ${write}`, `Q ${write}`], 1, 2)).toEndWith("I");
  });

  test("the client is informed that a write after an unanswered COMMIT may have run", () => {
    const told = toldOf([...run(write), ...run("COMMIT"), "S", ...run(write), "S"], 0, 1);
    expect(told.match(/may have been executed/g)).toHaveLength(2);
  });

  // Drivers send no ROLLBACK after a failed COMMIT, nor after a failed BEGIN.
  test.each([
    [run("COMMIT"), "I"],
    [run("ROLLBACK"), "I"],
    [['P "" COMMIT'], "E"],
    [[...run(write), ...run("COMMIT")], "E"],
  ])("%j leaves the status %s", (messages, status) => {
    expect(statusesOf(["Q BEGIN", `Q ${write}`], [...messages, "S"])).toBe(status);
  });

  test.each([
    [[`Q ${write}`], ["Q BEGIN"]],
    [[`Q ${write}`], [...run("BEGIN"), "S"]],
    [[...run("BEGIN"), "H"], ["S"]],
  ])("%j, %j leaves a failed transaction only for requests after it", (answered, begin) => {
    const rest = ["Q SELECT n FROM t", `Q ${write}`, "Q ROLLBACK"];
    expect(statusesOf(answered, begin)).toBe("I");
    expect(statusesOf(answered, [...begin, ...rest])).toBe("EEEI");
  });
});
