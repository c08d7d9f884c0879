import { expect, test } from "bun:test";
import { closestMatch } from "../../../core/base/closest_match.ts";

const words = ["port", "ssl", "num_init_children", "max_pool", "stop", "check", "reload"];

test.each([
  ["num_init_childern", "num_init_children"],
  ["PORT", "port"],
  ["chekc", "check"],
  ["maxpool", "max_pool"],
  ["realod", "reload"],
  ["relaods", "reload"],
  ["zork", undefined],
  ["x", undefined],
  ["", undefined],
])("%j probably means %p", (typed, meant) => {
  expect(closestMatch(typed, words)).toBe(meant as never);
});

test("ties go to the first candidate", () => {
  expect(closestMatch("post", ["port", "pose"])).toBe("port");
});
