/** What a connection with a late reset passes on. tests/cluster/pooling/late_reset.test.ts has real servers. */
import { expect, jest, test } from "bun:test";
import {
  commandComplete,
  encodeBackend,
  errorResponse,
  readyForQuery,
} from "../../../core/wire/backend.ts";
import { terminateMessage } from "../../../proxy/backend/backend.ts";
import { LateReset } from "../../../proxy/pool/late_reset.ts";
import { mayBeResetLate } from "../../../proxy/pool/late_resets.ts";
import { messageOf } from "../../golden/conversation.ts";
import { MemoryConn } from "../engine_stage.ts";

function stageOf() {
  const sent: Uint8Array[] = [];
  const heard: number[] = [];
  const events: string[] = [];
  const conn = new MemoryConn((bytes) => sent.push(bytes));
  const owner = { conn };
  const reset = new LateReset(owner);
  reset.handler = {
    onData: (chunk) => heard.push(...chunk),
    onDrain: () => events.push("drain"),
    onClose: () => events.push("close"),
  };
  return { conn, owner, reset, sent, heard, events };
}

const query = messageOf("Q SELECT 1");
const answer = Buffer.concat([commandComplete("SELECT 1"), readyForQuery("I")]);
const notification = encodeBackend({
  kind: "NotificationResponse",
  processId: 1,
  channel: "news",
  payload: "for the last client",
});
const wasReset = Buffer.concat([
  encodeBackend({ kind: "ParseComplete" }),
  encodeBackend({ kind: "BindComplete" }),
  commandComplete("DISCARD ALL"),
  encodeBackend({ kind: "CloseComplete" }),
]);

test.each([
  ["the usual answer", wasReset],
  ["a notification for the last client", Buffer.concat([notification, wasReset])],
])("the client receives only its own answer, wherever %s is cut", (_, first) => {
  const all = Buffer.concat([first, answer]);
  for (let cut = 1; cut <= all.length; cut++) {
    const { conn, owner, reset, heard } = stageOf();
    reset.send(query);
    for (const chunk of [all.subarray(0, cut), all.subarray(cut)]) conn.handler.onData(chunk);
    expect(heard).toEqual([...answer]);
    expect(owner.conn).toBe(conn);
  }
});

test("further messages wait for the reset, and their sender is told to wait too", () => {
  const { conn, reset, sent, events } = stageOf();
  expect(reset.send(query)).toBe(true);
  expect(reset.send(query)).toBe(false);
  expect(reset.send(messageOf("X"))).toBe(false); // these may be data from the middle of a message
  expect(sent).toHaveLength(1);
  conn.handler.onData(wasReset);
  expect(sent.slice(1)).toEqual([query, messageOf("X")]);
  expect(events).toEqual(["drain"]);
});

test.each([
  ["without a Sync", messageOf('P "" SELECT 1')],
  ["with a part of a message", query.subarray(0, -1)],
  ["with two requests", Buffer.concat([messageOf("S"), query])],
  ["with a function call", messageOf("F")],
])("a write %s waits for a reset that is sent alone", (_, bytes) => {
  const { conn, reset, sent, heard } = stageOf();
  reset.send(bytes);
  expect(sent).toEqual([messageOf("Q DISCARD ALL")]);
  conn.handler.onData(Buffer.concat([commandComplete("DISCARD ALL"), readyForQuery("I")]));
  expect([...(sent[1] ?? [])]).toEqual([...bytes]);
  expect(heard).toEqual([]);
});

test("a reset that was sent alone is repeated once, and then the connection is closed", () => {
  const { conn, reset, sent } = stageOf();
  const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceling" });
  reset.send(messageOf("F"));
  for (const isClosed of [false, true]) {
    conn.handler.onData(Buffer.concat([cancelled, readyForQuery("I")]));
    expect(conn.closed).toBe(isClosed);
  }
  expect(sent).toEqual([messageOf("Q DISCARD ALL"), messageOf("Q DISCARD ALL")]);
  conn.handler.onClose();
});

test("a connection whose reset has no answer is closed after ten seconds", () => {
  jest.useFakeTimers();
  try {
    const { conn, reset } = stageOf();
    reset.sendNow();
    jest.advanceTimersByTime(9999);
    expect(conn.closed).toBe(false);
    jest.advanceTimersByTime(1);
    expect(conn.closed).toBe(true);
  } finally {
    jest.useRealTimers();
  }
});

test("the error with which a server shuts down is passed on", () => {
  const { conn, reset, sent, heard, events } = stageOf();
  const fatal = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });
  conn.handler.onData(fatal);
  conn.handler.onClose();
  reset.sendNow();
  expect({ sent, heard, events }).toEqual({ sent: [], heard: [...fatal], events: ["close"] });
});

test("a connection that is closed gets no reset", () => {
  const { reset, sent } = stageOf();
  reset.send(terminateMessage);
  reset.end();
  reset.sendNow();
  expect(sent).toEqual([messageOf("X")]);
});

test("no reset is put off on an old server, beside a cancel request, or behind another one", () => {
  const { conn, reset } = stageOf();
  const usual = { conn, major: 15, mayBeCancelled: false };
  const others = [{}, { major: 14 }, { mayBeCancelled: true }, { conn: reset }];
  const results = others.map((other) => mayBeResetLate({ ...usual, ...other }));
  expect(results).toEqual([true, false, false, false]);
});
