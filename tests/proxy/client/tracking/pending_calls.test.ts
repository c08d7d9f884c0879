import { expect, test } from "bun:test";
import {
  type Call,
  PendingCalls,
  PORTALS_MAX,
} from "../../../../proxy/client/tracking/pending_calls.ts";
import type { SessionRouter } from "../../../../proxy/session/router/router.ts";
import { SqlDecoder } from "../../../../proxy/session/router/sql_decoder.ts";

function fixture() {
  const completed: Call[] = [];
  const calls = new PendingCalls({
    router: new SqlDecoder() as SessionRouter,
    onBusy: () => undefined,
    onBatch: (batch) => completed.push(...batch),
  });
  /** Each message is its type followed by its strings. */
  const send = (...messages: string[]) => {
    for (const message of messages) {
      const bytes = Buffer.from(`${message}\0`);
      calls.onRequest(message.charCodeAt(0), bytes, 1, bytes.length);
    }
  };
  const respond = (types: string) => {
    for (const type of types)
      if (type === "Z") calls.onReady(true);
      else calls.onResponse(type.charCodeAt(0));
  };
  return { calls, completed, send, respond };
}

test("a query that is skipped after a failed Describe does not shift later responses", () => {
  const { calls, completed, send, respond } = fixture();
  send("DSmissing", "QTABLE skipped", "S");
  respond("EZ");
  send("QTABLE t");
  respond("TCZ");
  expect(completed.map(({ sql }) => sql)).toEqual(["TABLE t"]);
  expect(calls.head).toBeUndefined();
});

test("a pipeline without Sync does not retain long statements", () => {
  const { completed, send, respond } = fixture();
  for (let n = 0; n < 10; n++) send(`P\0SELECT '${"x".repeat(600_000)}'`, "B\0", "DP", "E");
  respond("12TC".repeat(9));
  expect(completed.length).toBeGreaterThanOrEqual(8);
});

test("a pipeline that never drains retains only its recent portals", () => {
  const { calls, send, respond } = fixture();
  send("P\0TABLE t");
  for (let n = 0; n <= PORTALS_MAX; n++) send(`Bp${n}\0`, "S");
  send("Ep0", `Ep${PORTALS_MAX}`);
  respond(`1${"2Z".repeat(PORTALS_MAX + 1)}`);
  expect([calls.head?.sql, calls.head?.next?.sql]).toEqual(["", "TABLE t"]);
});
