/** A standby is lost between a BEGIN and the read that a driver sends together with it. */
import { expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const read = "SELECT n FROM t";

/** A session that reads on node 1, and on node 2 after that. It records errors and statuses, and the nodes that get the read. */
function client(shares: boolean) {
  const told: string[] = [];
  const readers: number[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0xffff });
  const stage = new Stage({
    nodes: 3,
    shares,
    settings: { backend_weight0: "0" },
    random: () => 0.3,
    onNode: (node, bytes) => {
      if (Buffer.from(bytes).includes(read)) readers.push(node);
    },
    onClient: (bytes) => {
      for (const message of [...decoder.push(bytes.slice())].map(decodeBackend)) {
        if (message.kind === "ErrorResponse") told.push(errorField(message, "C") ?? "");
        if (message.kind === "ReadyForQuery") told.push(message.status);
      }
    },
  });
  const send = (...messages: readonly string[]) => stage.say(concat(messages.map(messageOf)));
  const say = (...messages: readonly string[]) => {
    send(...messages);
    stage.settle();
  };
  const loseStandby = () => {
    const standby = stage.nodes[1] as StageNode;
    standby.gone = true;
    stage.session.nodeLost(standby.link, "lost");
    stage.settle();
  };
  return { told, readers, send, say, loseStandby };
}

test.each([false, true])(
  "no read runs on a standby that lacks a BEGIN without a Sync, with shared connections: %p",
  (shares) => {
    for (const request of [[...run(read), "S"], [`Q ${read}`]]) {
      const { told, readers, say, loseStandby } = client(shares);
      say(...run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"), "H");
      loseStandby();
      say(...request);
      say("Q COMMIT");
      say(...request);
      expect(told).toEqual(["T", "I", "I"]);
      expect(readers).toEqual([0, 2]);
    }
  },
);

test("a read that is lost before the primary has answered the BEGIN reports a failed transaction", () => {
  for (const earlier of [1, 6]) {
    const { told, send, say, loseStandby } = client(false);
    const opening = ["Q BEGIN", ...run(read), "S"];
    for (let i = 0; i < earlier; i++) {
      say(...opening);
      say("Q COMMIT");
    }
    told.length = 0;
    send(...opening);
    loseStandby();
    expect(told).toEqual(["T", "57P01", "E"]);
  }
});
