/** Timeouts in virtual time. Each step is one second, and all timeouts are three. */
import { describe, expect, test } from "bun:test";
import { MessageTap } from "../../../../core/wire/message_tap.ts";
import {
  type Activity,
  ActivityTimer,
  activityListener,
  type Timeouts,
} from "../../../../proxy/client/tracking/activity_timer.ts";
import { cString, frame } from "../../../cluster/harness/raw_peer.ts";

/** The events before a tick, and the activity at it. */
type Step = readonly [Activity, ...(Buffer | "client data")[]];

const tag = (text: string) => frame("C", cString(text));
const ready = (status: string) => frame("Z", Buffer.from(status));
const begin: Step = ["idle", tag("BEGIN"), ready("T")];
const running: Step = ["running"];
const idle: Step = ["idle"];
const inBlock = (...tags: string[]): Step => ["running", ...tags.map(tag), ready("T")];
const disabled: Timeouts = {
  queryTimeoutMs: 0,
  idleTransactionTimeoutMs: 0,
  transactionTimeoutMs: 0,
  clientIdleTimeoutMs: undefined,
};

/** Returns the second at which the timeout expires. The last step repeats. */
function expiryOf(timeouts: Timeouts, steps: readonly Step[], chunkSize: number) {
  let second = 0;
  const timer = new ActivityTimer(() => second * 1000, false);
  const tap = new MessageTap(activityListener);
  for (; second < 20; second++) {
    const [activity, ...events] = steps[second] ?? steps.at(-1) ?? idle;
    if (events.includes("client data")) timer.onProgress();
    const bytes = Buffer.concat(events.filter((event) => event !== "client data"));
    for (let at = 0; at < bytes.length; at += chunkSize)
      tap.push(timer, bytes.subarray(at, at + chunkSize));
    if (timer.tick(activity, timeouts) !== undefined) return second;
  }
  return undefined;
}

const cases: Record<keyof Timeouts, [string, Step[], number | undefined][]> = {
  queryTimeoutMs: [
    ["a long statement", [running], 3],
    ["rows and notices are no progress", [["running", frame("D", ready("I")), frame("N")]], 3],
    ["waiting does not count", [["waiting"], ["waiting"], running], 5],
    ["pipelined statements", [["running", frame("2"), tag("SELECT 1")]], undefined],
    ["COPY data", [["running", "client data"]], undefined],
    ["an idle transaction", [begin, idle], undefined],
  ],
  idleTransactionTimeoutMs: [
    ["an idle transaction", [begin, idle], 3],
    ["a failed transaction", [begin, running, ["idle", frame("E"), ready("E")], idle], 5],
    ["a suspended portal without Sync", [["idle", frame("s")], idle], 3],
    ["a slow Parse", [begin, running, running, ["idle", frame("1")], idle], 6],
    ["a Parse without Sync", [["idle", frame("1")], idle], undefined],
    ["statements between ticks", [begin, ["idle", tag("SELECT 1"), ready("T")]], undefined],
    ["a long statement", [begin, running], undefined],
  ],
  transactionTimeoutMs: [
    ["short statements in one transaction", [begin, inBlock("SELECT 1")], 3],
    ["an implicit transaction", [running], 3],
    ["BEGIN in a slow query", [running, running, inBlock("BEGIN", "SELECT 1"), idle], 3],
    ["ROLLBACK TO SAVEPOINT", [begin, inBlock("SAVEPOINT", "ROLLBACK")], 3],
    ["autocommit", [["running", tag("SELECT 1"), ready("I")]], undefined],
    ["COMMIT AND CHAIN", [begin, inBlock("COMMIT")], undefined],
    ["ROLLBACK AND CHAIN", [begin, inBlock("ROLLBACK")], undefined],
    ["ROLLBACK; BEGIN", [begin, inBlock("SAVEPOINT", "ROLLBACK", "BEGIN")], undefined],
    ["PREPARE TRANSACTION; BEGIN", [begin, inBlock("PREPARE TRANSACTION", "BEGIN")], undefined],
  ],
  clientIdleTimeoutMs: [
    ["after a statement", [running, ["idle", ready("I")], idle], 4],
    ["notifications are no activity", [["idle", frame("A")]], 3],
    ["in a transaction", [begin, idle], undefined],
    ["while waiting", [["waiting"]], undefined],
  ],
};

describe.each(Object.entries(cases))("%s", (name, rows) => {
  test.each(rows)("%s", (_, steps, expected) => {
    for (const chunkSize of [1, 3, 1000])
      expect(expiryOf({ ...disabled, [name]: 3000 }, steps, chunkSize)).toBe(expected);
  });
});
