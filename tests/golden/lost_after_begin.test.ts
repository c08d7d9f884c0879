/** A standby is lost between a BEGIN and the read that a driver sends together with it. */
import { expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const read = "SELECT n FROM t";

/** A session that reads on node 1, and on node 2 after that. It records errors and statuses, and the nodes that get the read. */
function client(shares: boolean) {
  const received: string[] = [];
  const readers: number[] = [];
  const decoder = new FrameDecoder({ bodySizeMax: 0xffff });
  const fixture = new Fixture({
    nodes: 3,
    shares,
    settings: { backend_weight0: "0" },
    random: () => 0.3,
    onNode: (node, bytes) => {
      if (Buffer.from(bytes).includes(read)) readers.push(node);
    },
    onClient: (bytes) => {
      for (const message of [...decoder.push(bytes.slice())].map(decodeBackend)) {
        if (message.kind === "ErrorResponse") received.push(errorField(message, "C") ?? "");
        if (message.kind === "ReadyForQuery") received.push(message.status);
      }
    },
  });
  const send = (...messages: readonly string[]) => fixture.send(concat(messages.map(messageOf)));
  const say = (...messages: readonly string[]) => {
    send(...messages);
    fixture.settle();
  };
  const loseStandby = () => {
    const standby = fixture.nodes[1] as FixtureNode;
    standby.gone = true;
    fixture.session.nodeLost(standby.link, "lost");
    fixture.settle();
  };
  return { received, readers, send, say, loseStandby };
}

test.each([false, true])(
  "a block without a Sync begins on the next standby, with shared connections: %p",
  (shares) => {
    for (const request of [[...run(read), "S"], [`Q ${read}`]]) {
      const { received, readers, say: send, loseStandby } = client(shares);
      send(...run("BEGIN READ ONLY"), "H");
      loseStandby();
      send(...request);
      send("Q COMMIT");
      send(...request);
      expect(received).toEqual(["T", "I", "I"]);
      expect(readers).toEqual([2, 2]);
    }
  },
);

test("a read that is lost with its BEGIN is retried", () => {
  for (const earlier of [1, 6]) {
    const { received, send, say, loseStandby } = client(false);
    const opening = ["Q BEGIN", ...run(read), "S"];
    for (let i = 0; i < earlier; i++) {
      say(...opening);
      say("Q COMMIT");
    }
    received.length = 0;
    send(...opening);
    loseStandby();
    expect(received).toEqual(["T", "T"]);
  }
});
