/** The primary is lost while a BEGIN or a COMMIT is in progress. */
import { describe, expect, test } from "bun:test";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const write = "INSERT INTO t VALUES (1)";

describe.each([false, true])("with shared connections: %p", (shares) => {
  /** The status in each ReadyForQuery for `unanswered`. */
  function statusesOf(answered: readonly string[], unanswered: readonly string[]): string {
    const received: Uint8Array[] = [];
    const fixture = new Fixture({
      nodes: 1,
      shares,
      onClient: (bytes) => void received.push(bytes.slice()),
    });
    fixture.send(concat(answered.map(messageOf)));
    fixture.settle();
    received.length = 0;
    fixture.send(concat(unanswered.map(messageOf)));
    const primary = fixture.nodes[0] as FixtureNode;
    primary.gone = true;
    fixture.session.nodeLost(primary.link, "lost");
    fixture.settle();
    expect(Buffer.concat(received).toString()).toContain("57P01");
    const frames = [...new FrameDecoder({ bodySizeMax: 0xffff }).push(concat(received))];
    return Buffer.concat(
      frames.filter(({ type }) => type === 0x5a).map(({ body }) => body),
    ).toString();
  }

  /** The primary has run all of `pipeline`, and is lost when it has answered so many messages. */
  function receivedOf(pipeline: readonly string[], responses: number, nodes: number): string {
    const received: Uint8Array[] = [];
    const fixture = new Fixture({
      nodes,
      shares,
      onClient: (bytes) => void received.push(bytes.slice()),
    });
    const primary = fixture.nodes[0] as FixtureNode;
    fixture.send(concat(["Q BEGIN", `Q ${write}`].map(messageOf)));
    fixture.settle();
    fixture.send(concat(pipeline.map(messageOf)));
    fixture.runTasks();
    fixture.receive(primary, responses);
    primary.work();
    primary.gone = true;
    fixture.session.nodeLost(primary.link, "lost");
    fixture.settle();
    return Buffer.concat(received).toString();
  }

  test("writes after an answered COMMIT leave no transaction", () => {
    expect(receivedOf(["Q COMMIT", `Q ${write}`, `Q ${write}`], 1, 2)).toEndWith("I");
  });

  test("the client is informed that a write after an unanswered COMMIT may have run", () => {
    const received = receivedOf([...run(write), ...run("COMMIT"), "S", ...run(write), "S"], 0, 1);
    expect(received.match(/may have been executed/g)).toHaveLength(2);
  });

  test.each([
    ["in its segment", [...run("COMMIT"), ...run(write), "S"]],
    ["after its Sync", [...run("COMMIT"), "S", `Q ${write}`]],
  ])("the client is informed that a write after an answered COMMIT may have run: %s", (_, all) => {
    const received = receivedOf(all, 3, 1);
    expect(received.slice(received.lastIndexOf("57P01"))).toContain("may have been executed");
  });

  // Drivers send no ROLLBACK after a failed COMMIT.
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
  ])("%j, %j opens a block whose statements fail", (answered, begin) => {
    const rest = ["Q SELECT n FROM t", `Q ${write}`, "Q ROLLBACK"];
    expect(statusesOf(answered, [...begin, ...rest])).toBe("TEEI");
  });
});
