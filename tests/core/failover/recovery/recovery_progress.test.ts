import { expect, test } from "bun:test";
import {
  formatProgress,
  parseProgress,
} from "../../../../core/failover/recovery/recovery_progress.ts";

test("recovery events round-trip and are distinct from other events", () => {
  expect(formatProgress({ step: "copying the data", share: 0.456 })).toBe(
    "recovery: copying the data, 45 %",
  );
  for (const share of [undefined, 0, 0.45, 1]) {
    const progress = { step: "copying the data", share };
    expect(parseProgress(formatProgress(progress))).toEqual(progress);
  }
  expect(parseProgress("node 1 (localhost:5432) is up, was down")).toBeUndefined();
});
