import { expect, test } from "bun:test";
import { emptyMap, emptySet, writableMap, writableSet } from "../../../core/base/shared_empty.ts";

test("nothing can be added to the shared collections, and each owner gets its own", () => {
  const map: Map<string, number> = emptyMap;
  const set: Set<string> = emptySet;
  expect(() => map.set("a", 1)).toThrow("cannot modify the shared");
  expect(() => set.add("a")).toThrow("cannot modify the shared");
  const mine = writableMap(map).set("a", 1);
  expect([...mine]).toEqual([["a", 1]]);
  expect(writableMap(mine)).toBe(mine);
  const own = writableSet(set).add("a");
  expect([...own]).toEqual(["a"]);
  expect(writableSet(own)).toBe(own);
  expect(writableMap(map).size + writableSet(set).size + map.size + set.size).toBe(0);
});
