import { expect, test } from "bun:test";
import { hasNewAddress } from "../../../core/config/server_move.ts";

const wildcard = { "database *": "blue:5432/*" };

test.each([
  [{ "database app": "green:5432/app" }, true],
  [{ "database app": "blue:5432/other" }, true],
  [{ "database app": "blue:5432/app" }, false],
  [{ "database $&": "blue:5432/$&" }, false],
  [{ "node 1": "green:5432" }, false],
])("adding or removing %j beside the entry * is a new address: %p", (entry, isNew) => {
  expect(hasNewAddress(wildcard, { ...wildcard, ...entry })).toBe(isNew);
  expect(hasNewAddress({ ...wildcard, ...entry }, wildcard)).toBe(isNew);
});

test("without the entry *, only a changed entry has a new address", () => {
  const before = { "database app": "blue:5432/app" };
  expect(hasNewAddress(before, { "database other": "green:5432/other" })).toBe(false);
  expect(hasNewAddress(before, { "database app": "green:5432/app" })).toBe(true);
});
