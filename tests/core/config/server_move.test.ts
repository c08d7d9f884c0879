import { expect, test } from "bun:test";
import { movedDatabases, serverAddresses } from "../../../core/config/server_move.ts";
import { configOf } from "../../proxy/routing/rules.ts";

const wildcard = { "database *": "blue:5432/*", "node 0": "blue:5432" };

test.each([
  [{ "database app": "green:5432/app" }, ["app"]],
  [{ "database app": "blue:5432/other" }, ["app"]],
  [{ "database app": "blue:5432/app" }, []],
  [{ "database $&": "blue:5432/$&" }, []],
  [{ "database *": "green:5432/*" }, "all"],
  [{ "node 0": "green:5432" }, "all"],
  [{ "node 1": "green:5432" }, []],
] as const)("setting or removing %j beside the entry * moves %j", (entry, moved) => {
  expect(movedDatabases(wildcard, { ...wildcard, ...entry })).toEqual(moved);
  expect(movedDatabases({ ...wildcard, ...entry }, wildcard)).toEqual(moved);
});

test("without the entry *, only a changed entry has a new address", () => {
  const before = { "database app": "blue:5432/app" };
  expect(movedDatabases(before, { "database other": "green:5432/other" })).toEqual([]);
  expect(movedDatabases(before, { "database app": "green:5432/app" })).toEqual(["app"]);
});

test("without a pools file, every database is on the cluster", () => {
  const before = serverAddresses(configOf({}).config);
  const after = { "database *": ":5432/*", "database app": "green:5432/app" };
  expect(movedDatabases(before, after)).toEqual(["app"]);
});
