import { expect, test } from "bun:test";
import { CurrvalUsage } from "../../../../proxy/isolation/sequences/currval_usage.ts";

test("calls are expected after a recent one, except for tables that never had any", () => {
  const usage = new CurrvalUsage();
  const expected = () => ["orders", "audit"].filter((table) => usage.isExpectedAfter(table));
  expect(expected()).toEqual([]);
  usage.onCall("orders", 0);
  expect(expected()).toEqual(["orders", "audit"]);
  usage.onPinExpired("orders");
  usage.onPinExpired("audit");
  usage.tick(599_000);
  expect(expected()).toEqual(["orders"]);
  usage.tick(600_000);
  expect(expected()).toEqual([]);
});
