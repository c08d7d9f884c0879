import { afterEach, beforeEach, expect, jest, test } from "bun:test";
import { type DdlDatabases, DdlNotifier } from "../../../proxy/workers/ddl_notifier.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

function received() {
  const messages: DdlDatabases[] = [];
  const ddlNotifier = new DdlNotifier((databases) => messages.push(databases));
  return { messages, ddlNotifier };
}

test("a statement and its commit are broadcast immediately, and nothing afterwards", () => {
  const { messages, ddlNotifier } = received();
  ddlNotifier.record("shop");
  ddlNotifier.record("shop");
  expect(messages).toEqual([["shop"], ["shop"]]);
  jest.advanceTimersByTime(1000);
  expect(messages).toHaveLength(2);
  expect(jest.getTimerCount()).toBe(0);
});

test("frequent changes take 200 messages a second, and the last ones are sent within 20 ms", () => {
  const { messages, ddlNotifier } = received();
  for (let ms = 0; ms < 990; ms++) {
    for (let i = 0; i < 10; i++) ddlNotifier.record("busy");
    jest.advanceTimersByTime(1);
  }
  ddlNotifier.record("shop");
  ddlNotifier.record(undefined);
  expect(messages).toHaveLength(200);
  jest.advanceTimersByTime(20);
  expect(messages.slice(200)).toEqual([["busy", "shop", undefined]]);
});
