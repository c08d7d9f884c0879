import { expect, test } from "bun:test";
import { barText, Progress } from "../../../cmd/cli/progress.ts";

function shown(isTerminal: boolean): { progress: Progress; output: () => string } {
  let output = "";
  const write = (text: string) => {
    output += text;
  };
  return { progress: new Progress({ write, isTerminal, width: 50 }), output: () => output };
}

test("a terminal has one line, which is replaced and removed at the end", () => {
  const { progress, output } = shown(true);
  progress.show("copying the data", 0.5);
  progress.show("copying the data into a place with a long name", 1);
  progress.end();
  const lines = output().split("\r\x1b[K").slice(1);
  expect(lines).toEqual([
    "[############------------]  50 %  copying the dat",
    "[########################] 100 %  copying the dat",
    "",
  ]);
});

test("without a terminal each step is printed once", () => {
  const { progress, output } = shown(false);
  for (const share of [undefined, 0.1, 0.7]) progress.show("copying the data", share);
  progress.show("starting the server", undefined);
  progress.end();
  expect(output()).toBe("copying the data\nstarting the server\n");
});

test("unknown progress is an empty bar, and progress above 1 a full bar", () => {
  expect(barText("x", undefined)).toBe(`[${"·".repeat(24)}]       x`);
  expect(barText("x", 1.4)).toStartWith(`[${"#".repeat(24)}]`);
});
