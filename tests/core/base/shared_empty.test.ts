import { expect, test } from "bun:test";
import { emptyMap, emptySet, ownMap, ownSet } from "../../../core/base/shared_empty.ts";

test("nothing can be added to the shared collections, and each owner gets its own", () => {
  const map: Map<string, number> = emptyMap;
  const set: Set<string> = emptySet;
  expect(() => map.set("a", 1)).toThrow("belongs to all sessions");
  expect(() => set.add("a")).toThrow("belongs to all sessions");
  const mine = ownMap(map).set("a", 1);
  expect([...mine]).toEqual([["a", 1]]);
  expect(ownMap(mine)).toBe(mine);
  const own = ownSet(set).add("a");
  expect([...own]).toEqual(["a"]);
  expect(ownSet(own)).toBe(own);
  expect(ownMap(map).size + ownSet(set).size + map.size + set.size).toBe(0);
});
