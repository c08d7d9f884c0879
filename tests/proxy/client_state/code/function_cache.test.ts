import { expect, test } from "bun:test";
import {
  FunctionCache,
  type FunctionReader,
} from "../../../../proxy/client_state/code/function_cache.ts";
import type { StoredFunction } from "../../../../proxy/client_state/code/stored_functions.ts";
import { noCode } from "./no_code.ts";

const builtin: StoredFunction = {
  oid: "1",
  name: "f",
  changesState: "no",
  runsSql: false,
  calls: [],
  readTables: [],
  writtenTables: [],
};

const mockReader = (
  settings?: string[] | Promise<string[]>,
  functions?: StoredFunction[],
): FunctionReader => ({
  summary: async () => settings && { ...noCode, settings: await settings },
  functions: async (names) => (names.length === 0 ? [] : functions),
});

test("clients that see a new version at the same time share one load of the functions", async () => {
  const known = new FunctionCache(() => 0);
  const { promise, resolve } = Promise.withResolvers<string[]>();
  const readers = [mockReader(promise), mockReader(["app.second"]), mockReader(["app.third"])];
  const learned = readers.map((each) =>
    known.updateVersion("a", 0, each).then(() => known.settings),
  );
  expect(known.needsVersion).toBe(true);
  resolve(["app.tenant"]);
  expect(await Promise.all(learned)).toEqual(Array(3).fill(["app.tenant"]));
  expect(known.needsVersion).toBe(false);
});

test("a failed load keeps the old settings and is retried", async () => {
  const known = new FunctionCache(() => 0);
  await known.updateVersion("a", 0, mockReader(["app.old"]));
  await known.updateVersion("b", 0, mockReader());
  expect(known.settings).toEqual(["app.old"]);
  await known.updateVersion("b", 0, mockReader(["app.new"]));
  known.effectOf(["f"]);
  await known.loadEffects(mockReader());
  expect([known.settings, known.effectOf(["f"])]).toEqual([["app.new"], "stateful"]);
  await known.updateVersion("b", 0, mockReader([]));
  known.effectOf(["f"]);
  await known.loadEffects(mockReader([], [builtin]));
  expect(known.effectOf(["f"])).toBe("nothing");
});

test("a version from before DDL is invalid, and its settings do not replace newer ones", async () => {
  const known = new FunctionCache(() => 0);
  const { promise, resolve } = Promise.withResolvers<string[]>();
  const old = known.updateVersion("a", 0, mockReader(promise));
  known.invalidate();
  await known.updateVersion("b", 0, mockReader(["app.new"]));
  resolve(["app.old"]);
  await old;
  expect([known.settings, known.needsVersion]).toEqual([["app.new"], true]);
});

test("a function is trusted until DDL, another version, or a minute without a version", async () => {
  let now = 0;
  const known = new FunctionCache(() => now);
  const reader = mockReader([], [builtin]);
  const effect = () => known.effectOf(["f"]);
  const learn = async (version?: string) => {
    await known.updateVersion(version, known.generation, reader);
    return effect();
  };
  expect(await learn("a")).toBe("stateful");
  await known.loadEffects(reader);
  expect([effect(), known.effectOf(["f", "g"]), known.claimRefresh()]).toEqual([
    "nothing",
    "stateful",
    false,
  ]);
  known.invalidate();
  expect([effect(), await learn("a")]).toEqual(["stateful", "nothing"]);
  now = 10_000;
  expect([known.claimRefresh(), known.claimRefresh(), await learn()]).toEqual([
    true,
    false,
    "nothing",
  ]);
  now = 60_000;
  expect([effect(), await learn("a"), await learn("b")]).toEqual([
    "stateful",
    "nothing",
    "stateful",
  ]);
});
