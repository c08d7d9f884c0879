import { expect, test } from "bun:test";
import { parseDatabaseInfo, parseRelationTraits } from "../../../proxy/cache/cache_lookups.ts";

const triggers = [
  ["BEGIN NEW.changed := now(); RETURN NEW; END", ["t"]],
  ["BEGIN INSERT INTO log VALUES (NEW.a); RETURN NEW; END", ["u", "x"]],
  ["BEGIN PERFORM f(); RETURN NEW; END", ["v", "y"]],
];

test("trigger writes are derived from their source", () => {
  const response = {
    overridesBuiltins: false,
    opaqueTables: ["w"],
    inheritance: null,
    cascades: [["a", "b"]],
    triggers,
  };
  const cascades = [...response.cascades, ["u", "log"], ["x", "log"]];
  expect(parseDatabaseInfo(JSON.stringify(response))).toEqual({
    overridesBuiltins: false,
    opaqueTables: ["w", "v", "y"],
    inheritance: [],
    cascades,
    rowFunctions: [],
  } as never);
});

test("where an operator may be user-defined, triggers may write anything", () => {
  const response = {
    overridesBuiltins: true,
    opaqueTables: null,
    inheritance: null,
    cascades: null,
    triggers,
  };
  expect(parseDatabaseInfo(JSON.stringify(response))?.opaqueTables).toEqual([
    "t",
    "u",
    "x",
    "v",
    "y",
  ]);
});

test("names that a client's encoding has made unreadable are not relied on", () => {
  const response = {
    overridesBuiltins: false,
    opaqueTables: null,
    inheritance: [["gr\ufffd\ufffde", "t"]],
    cascades: null,
  };
  expect(parseDatabaseInfo(JSON.stringify(response))).toBeUndefined();
  expect(parseRelationTraits(' ["t"]').isSystem).toBe(false);
  expect(parseRelationTraits(' ["t", "gr\ufffd\ufffde"]').isSystem).toBe(true);
});
