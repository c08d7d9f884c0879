/** Which requests are retried on another node when a standby shuts down before responding. */
import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { messageOf } from "../conversation.ts";
import { concat, Fixture, type FixtureNode } from "../fixture.ts";

const shutdownError = encodeBackend({
  kind: "ErrorResponse",
  fields: [
    { code: "S", value: "FATAL" },
    { code: "V", value: "FATAL" },
    { code: "C", value: "57P01" },
    { code: "M", value: "terminating connection due to administrator command" },
  ],
});

/** The types of all messages that the client has been sent since `from`. */
function received(fixture: Fixture, from: number): string {
  const bytes = Buffer.from(fixture.seen.subarray(from));
  let types = "";
  for (let at = 0; at < bytes.length; at += 1 + bytes.readInt32BE(at + 1)) {
    types += String.fromCharCode(bytes[at] as number);
  }
  return types;
}

/** The standby says why it closes the connection, after what it has begun to say, and is down. */
function shutDown(fixture: Fixture, begun: Uint8Array = new Uint8Array(0)): void {
  const standby = fixture.nodes[1] as FixtureNode;
  standby.put(concat([begun, shutdownError]));
  fixture.arrive(standby);
  standby.gone = true;
  fixture.session.nodeLost(standby.link, "closed");
  fixture.session.onShutdownChecked(standby.link, false);
  fixture.settle();
}

test.each(["before", "after"])(
  "after a partial message each request gets a response if the rest arrives %s the loss",
  (when) => {
    const fixture = new Fixture({ nodes: 2, wholeSizeMax: 24 });
    fixture.send(concat([messageOf('P "s" SELECT $1'), messageOf("S")]));
    fixture.settle();
    const from = fixture.seen.length;
    const bind = messageOf(`B "" "s" ${"1".repeat(100)}`);
    fixture.send(messageOf("Q SELECT 1"));
    fixture.send(bind.subarray(0, 50));
    const rest = concat([bind.subarray(50), messageOf('E ""'), messageOf("S")]);
    if (when === "before") fixture.send(rest);
    shutDown(fixture);
    if (when === "after") fixture.send(rest);
    fixture.settle();
    expect(received(fixture, from)).toBe("EZEZ");
    fixture.send(messageOf("Q SELECT 2"));
    fixture.settle();
    expect(received(fixture, from)).toBe("EZEZTDCZ");
  },
);

test("terminating a PID is not retried on another node", () => {
  const requested: number[] = [];
  const fixture = new Fixture({
    nodes: 2,
    nodeOfPid: () => nodeId(1),
    onNode: (node) => requested.push(node),
  });
  fixture.send(messageOf("Q SELECT pg_terminate_backend(77)"));
  shutDown(fixture);
  expect(requested).toEqual([1]);
  expect(received(fixture, 0)).toBe("EZ");
});

const begun = concat([
  encodeBackend({ kind: "RowDescription", fields: [] }),
  encodeBackend({ kind: "DataRow", values: [Buffer.from("1")] }),
]);

test.each([
  ["Q", () => [messageOf("Q SELECT 1")], begun],
  ["P B D E S", () => ['P "" SELECT 1', 'B "" ""', "D P", 'E ""', "S"].map(messageOf), begun],
])(
  "%s: a request whose response arrives with the shutdown error is retried on another node",
  (_, output, part) => {
    const fixture = new Fixture({ nodes: 2 });
    fixture.send(concat(output()));
    const isSimple = output().length === 1;
    const parsed = concat([
      encodeBackend({ kind: "ParseComplete" }),
      encodeBackend({ kind: "BindComplete" }),
    ]);
    shutDown(fixture, isSimple ? part : concat([parsed, part]));
    expect(received(fixture, 0)).toBe(isSimple ? "TDCZ" : "12TDCZ");
  },
);
