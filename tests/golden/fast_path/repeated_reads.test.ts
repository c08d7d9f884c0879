/** Which requests are retried on another node when a standby shuts down before responding. */
import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { messageOf } from "../conversation.ts";
import { concat, Stage, type StageNode } from "../stage.ts";

const farewell = encodeBackend({
  kind: "ErrorResponse",
  fields: [
    { code: "S", value: "FATAL" },
    { code: "V", value: "FATAL" },
    { code: "C", value: "57P01" },
    { code: "M", value: "terminating connection due to administrator command" },
  ],
});

/** The types of all messages that the client has been sent since `from`. */
function told(stage: Stage, from: number): string {
  const bytes = Buffer.from(stage.seen.subarray(from));
  let types = "";
  for (let at = 0; at < bytes.length; at += 1 + bytes.readInt32BE(at + 1)) {
    types += String.fromCharCode(bytes[at] as number);
  }
  return types;
}

/** The standby says why it closes the connection, behind what it has begun to say, and is down. */
function shutDown(stage: Stage, begun: Uint8Array = new Uint8Array(0)): void {
  const standby = stage.nodes[1] as StageNode;
  standby.put(concat([begun, farewell]));
  stage.arrive(standby);
  standby.gone = true;
  stage.session.nodeLost(standby.link, "closed");
  stage.session.verdict(standby.link, false);
  stage.settle();
}

test.each(["before", "after"])(
  "after a partial message each request gets a response if the rest arrives %s the loss",
  (when) => {
    const stage = new Stage({ nodes: 2, wholeSizeMax: 24 });
    stage.say(concat([messageOf('P "s" SELECT $1'), messageOf("S")]));
    stage.settle();
    const from = stage.seen.length;
    const bind = messageOf(`B "" "s" ${"1".repeat(100)}`);
    stage.say(messageOf("Q SELECT 1"));
    stage.say(bind.subarray(0, 50));
    const rest = concat([bind.subarray(50), messageOf('E ""'), messageOf("S")]);
    if (when === "before") stage.say(rest);
    shutDown(stage);
    if (when === "after") stage.say(rest);
    stage.settle();
    expect(told(stage, from)).toBe("EZEZ");
    stage.say(messageOf("Q SELECT 2"));
    stage.settle();
    expect(told(stage, from)).toBe("EZEZTDCZ");
  },
);

test("terminating a PID is not retried on another node", () => {
  const asked: number[] = [];
  const stage = new Stage({
    nodes: 2,
    nodeOfPid: () => nodeId(1),
    onNode: (node) => asked.push(node),
  });
  stage.say(messageOf("Q SELECT pg_terminate_backend(77)"));
  shutDown(stage);
  expect(asked).toEqual([1]);
  expect(told(stage, 0)).toBe("EZ");
});

const begun = concat([
  encodeBackend({ kind: "RowDescription", fields: [] }),
  encodeBackend({ kind: "DataRow", values: [Buffer.from("1")] }),
]);

test.each([
  ["Q", () => [messageOf("Q SELECT 1")], begun],
  ["P B D E S", () => ['P "" SELECT 1', 'B "" ""', "D P", 'E ""', "S"].map(messageOf), begun],
])("%s: a request whose response arrives with the shutdown error is retried on another node", (_, said, part) => {
  const stage = new Stage({ nodes: 2 });
  stage.say(concat(said()));
  const isSimple = said().length === 1;
  const parsed = concat([
    encodeBackend({ kind: "ParseComplete" }),
    encodeBackend({ kind: "BindComplete" }),
  ]);
  shutDown(stage, isSimple ? part : concat([parsed, part]));
  expect(told(stage, 0)).toBe(isSimple ? "TDCZ" : "12TDCZ");
});
