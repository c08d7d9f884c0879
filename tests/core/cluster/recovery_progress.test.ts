import { expect, test } from "bun:test";
import { progressIn, progressText } from "../../../core/cluster/recovery_progress.ts";

test("recovery events round-trip and are distinct from other events", () => {
  expect(progressText({ step: "copying the data", share: 0.456 })).toBe(
    "recovery: copying the data, 45 %",
  );
  for (const share of [undefined, 0, 0.45, 1]) {
    const progress = { step: "copying the data", share };
    expect(progressIn(progressText(progress))).toEqual(progress);
  }
  expect(progressIn("node 1 (localhost:5432) is up, was down")).toBeUndefined();
});
