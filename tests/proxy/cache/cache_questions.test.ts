import { expect, test } from "bun:test";
import { databaseAnswer, relationNature } from "../../../proxy/cache/cache_questions.ts";

const triggers = [
  ["BEGIN NEW.changed := now(); RETURN NEW; END", ["t"]],
  ["BEGIN INSERT INTO log VALUES (NEW.a); RETURN NEW; END", ["u", "x"]],
  ["BEGIN PERFORM f(); RETURN NEW; END", ["v", "y"]],
];

test("trigger writes are derived from their source", () => {
  const answer = { odd: false, wild: ["w"], kin: null, follows: [["a", "b"]], triggers };
  const follows = [...answer.follows, ["u", "log"], ["x", "log"]];
  expect(databaseAnswer(JSON.stringify(answer))).toEqual({
    odd: false,
    wild: ["w", "v", "y"],
    kin: [],
    follows,
    rowFunctions: [],
  } as never);
});

test("where an operator may be user-defined, triggers may write anything", () => {
  const answer = { odd: true, wild: null, kin: null, follows: null, triggers };
  expect(databaseAnswer(JSON.stringify(answer))?.wild).toEqual(["t", "u", "x", "v", "y"]);
});

test("names that a client's encoding has made unreadable are not relied on", () => {
  const answer = { odd: false, wild: null, kin: [["gr\ufffd\ufffde", "t"]], follows: null };
  expect(databaseAnswer(JSON.stringify(answer))).toBeUndefined();
  expect(relationNature(' ["t"]').isSystem).toBe(false);
  expect(relationNature(' ["t", "gr\ufffd\ufffde"]').isSystem).toBe(true);
});
