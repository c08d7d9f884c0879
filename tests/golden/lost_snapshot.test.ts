/** A transaction cannot continue when the standby with its snapshot is lost. */
import { describe, expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const simple = (sql: string) => [`Q ${sql}`];
const extended = (sql: string) => [...run(sql), "S"];
const begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
const read = "SELECT n FROM t";

/** `say` sends each request when the last one is answered, and returns the command tags and error codes. */
function client(shares: boolean) {
  const told: string[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0xffff });
  const onClient = (bytes: Uint8Array) => {
    for (const message of [...decoder.push(bytes.slice())].map(decodeBackend)) {
      if (message.kind === "CommandComplete") told.push(message.tag);
      if (message.kind === "ErrorResponse") told.push(errorField(message, "C") ?? "");
    }
  };
  const stage = new Stage({ nodes: 2, shares, onClient });
  const say = (...requests: readonly (readonly string[])[]) => {
    for (const messages of requests) {
      stage.say(concat(messages.map(messageOf)));
      stage.settle();
    }
    return told.splice(0);
  };
  const loseStandby = () => {
    const standby = stage.nodes[1] as StageNode;
    standby.gone = true;
    stage.session.nodeLost(standby.link, "lost");
  };
  /** The standby is lost before any node has answered these messages. */
  const loseDuring = (...requests: readonly (readonly string[])[]) => {
    stage.say(concat(requests.flat().map(messageOf)));
    stage.runTasks();
    loseStandby();
    stage.settle();
    return told.splice(0);
  };
  return { say, loseStandby, loseDuring };
}

describe.each([false, true])("with shared connections: %p", (shares) => {
  test.each([
    ["simple", simple],
    ["extended", extended],
  ])("ROLLBACK TO does not repair it in the %s protocol", (_, request) => {
    const { say, loseStandby } = client(shares);
    say(...[begin, read, "SAVEPOINT a"].map(request));
    loseStandby();
    expect(say(...[read, "ROLLBACK TO a", read].map(request))).toEqual([
      "25P02",
      "ROLLBACK",
      "25P02",
    ]);
    expect(say(...["COMMIT", read].map(request))).toEqual(["ROLLBACK", "SELECT 1"]);
  });

  test("the next transaction continues when the COMMIT was sent", () => {
    const { say, loseDuring } = client(shares);
    say(extended(begin), extended(read));
    const told = loseDuring(run("COMMIT"), run("BEGIN"), extended("INSERT INTO t VALUES (1)"));
    expect(told.slice(0, 3)).toEqual(["COMMIT", "BEGIN", "INSERT 0 1"]);
    expect(say(extended("COMMIT"))).toEqual(["COMMIT"]);
  });

  test("each request in progress gets an error", () => {
    const { say, loseDuring } = client(shares);
    say(...[begin, read, "COMMIT"].map(extended));
    const told = loseDuring(run(begin), ...[read, read, "ROLLBACK"].map(extended));
    expect(told).toHaveLength(4);
  });

  test("a segment that is open on the primary gets the error", () => {
    const { say, loseStandby } = client(shares);
    say(simple(begin), simple(read), [...run("SET statement_timeout = '7'"), "H"]);
    loseStandby();
    expect(say(extended(read), simple("COMMIT"))).toEqual(["57P01", "ROLLBACK"]);
  });
});
