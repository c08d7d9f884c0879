/** A transaction cannot continue when the standby with its snapshot is lost. */
import { describe, expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const simple = (sql: string) => [`Q ${sql}`];
const extended = (sql: string) => [...run(sql), "S"];
const begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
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

describe.each([false, true])("with shared connections: %p", (shares) => {
  test.each([
    ["simple", simple],
    ["extended", extended],
  ])("ROLLBACK TO does not repair it in the %s protocol", (_, request) => {
    const { send, loseStandby } = client(shares);
    send(...[begin, read, "SAVEPOINT a"].map(request));
    loseStandby();
    expect(send(...[read, "ROLLBACK TO a", read].map(request))).toEqual([
      "57P01",
      "3B001",
      "25P02",
    ]);
    expect(send(...["COMMIT", read].map(request))).toEqual(["ROLLBACK", "SELECT 1"]);
  });

  test("the next transaction continues when the COMMIT was sent", () => {
    const { send, loseDuring } = client(shares);
    send(extended(begin), extended(read));
    const received = loseDuring(run("COMMIT"), run("BEGIN"), extended("INSERT INTO t VALUES (1)"));
    expect(received.slice(0, 3)).toEqual(["COMMIT", "BEGIN", "INSERT 0 1"]);
    expect(send(extended("COMMIT"))).toEqual(["COMMIT"]);
  });

  test("each request in progress gets an error", () => {
    const { send, loseDuring } = client(shares);
    send(...[begin, read, "COMMIT"].map(extended));
    const received = loseDuring(run(begin), ...[read, read, "ROLLBACK"].map(extended));
    expect(received).toHaveLength(4);
  });
});
