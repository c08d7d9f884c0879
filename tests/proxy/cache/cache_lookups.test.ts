import { expect, test } from "bun:test";
import { parseDatabaseInfo, parseRelationTraits } from "../../../proxy/cache/cache_lookups.ts";

const triggers = [
  ["BEGIN NEW.changed := now(); RETURN NEW; END", ["t"]],
  ["BEGIN INSERT INTO log VALUES (NEW.a); RETURN NEW; END", ["u", "x"]],
  ["BEGIN PERFORM f(); RETURN NEW; END", ["v", "y"]],
];

test("trigger writes are derived from their source", () => {
  const response = { odd: false, wild: ["w"], kin: null, follows: [["a", "b"]], triggers };
  const follows = [...response.follows, ["u", "log"], ["x", "log"]];
  expect(parseDatabaseInfo(JSON.stringify(response))).toEqual({
    odd: false,
    wild: ["w", "v", "y"],
    kin: [],
    follows,
    rowFunctions: [],
  } as never);
});

test("where an operator may be user-defined, triggers may write anything", () => {
  const response = { odd: true, wild: null, kin: null, follows: null, triggers };
  expect(parseDatabaseInfo(JSON.stringify(response))?.wild).toEqual(["t", "u", "x", "v", "y"]);
});

test("names that a client's encoding has made unreadable are not relied on", () => {
  const response = { odd: false, wild: null, kin: [["gr\ufffd\ufffde", "t"]], follows: null };
  expect(parseDatabaseInfo(JSON.stringify(response))).toBeUndefined();
  expect(parseRelationTraits(' ["t"]').isSystem).toBe(false);
  expect(parseRelationTraits(' ["t", "gr\ufffd\ufffde"]').isSystem).toBe(true);
});
