/** The loss of a standby during a read-only transaction block. */
import { describe, expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const simple = (sql: string) => [`Q ${sql}`];
const extended = (sql: string) => [...run(sql), "S"];
const read = "SELECT n FROM t";

/** `send` sends each request when the last one is answered, and returns the command tags and error codes. */
function client(shares: boolean) {
  const received: string[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0xffff });
  const onClient = (bytes: Uint8Array) => {
    for (const message of [...decoder.push(bytes.slice())].map(decodeBackend)) {
      if (message.kind === "CommandComplete") received.push(message.tag);
      if (message.kind === "ErrorResponse") received.push(errorField(message, "C") ?? "");
    }
  };
  const fixture = new Fixture({ nodes: 2, shares, onClient });
  const send = (...requests: readonly (readonly string[])[]) => {
    for (const messages of requests) {
      fixture.send(concat(messages.map(messageOf)));
      fixture.settle();
    }
    return received.splice(0);
  };
  const loseStandby = () => {
    const standby = fixture.nodes[1] as FixtureNode;
    standby.gone = true;
    fixture.session.nodeLost(standby.link, "lost");
  };
  /** The standby is lost before any node has answered these messages. */
  const loseDuring = (...requests: readonly (readonly string[])[]) => {
    fixture.send(concat(requests.flat().map(messageOf)));
    fixture.runTasks();
    loseStandby();
    fixture.settle();
    return received.splice(0);
  };
  return { send, loseStandby, loseDuring };
}

describe.each([
  ["READ COMMITTED", false],
  ["READ COMMITTED", true],
  ["REPEATABLE READ", false],
  ["REPEATABLE READ", true],
])("at %s, with shared connections: %p", (level, shares) => {
  const begin = `BEGIN ISOLATION LEVEL ${level} READ ONLY`;

  test.each([
    ["simple", simple],
    ["extended", extended],
  ])("the block continues with its savepoints in the %s protocol", (_, request) => {
    const { send, loseStandby } = client(shares);
    send(...[begin, read, "SAVEPOINT a"].map(request));
    loseStandby();
    expect(send(...[read, "ROLLBACK TO a", read].map(request))).toEqual([
      "SELECT 1",
      "ROLLBACK",
      "SELECT 1",
    ]);
    expect(send(...["COMMIT", read].map(request))).toEqual(["COMMIT", "SELECT 1"]);
  });

  test("the next transaction continues when the COMMIT was sent", () => {
    const { send, loseDuring } = client(shares);
    send(extended(begin), extended(read));
    const received = loseDuring(run("COMMIT"), run("BEGIN"), extended("INSERT INTO t VALUES (1)"));
    expect(received.slice(0, 3)).toEqual(["COMMIT", "BEGIN", "INSERT 0 1"]);
    expect(send(extended("COMMIT"))).toEqual(["COMMIT"]);
  });

  test("each request in progress gets a response", () => {
    const { send, loseDuring } = client(shares);
    send(...[begin, read, "COMMIT"].map(extended));
    const received = loseDuring(run(begin), ...[read, read, "ROLLBACK"].map(extended));
    expect(received).toHaveLength(4);
  });
});
