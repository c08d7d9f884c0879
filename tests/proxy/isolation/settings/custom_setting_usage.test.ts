import { expect, test } from "bun:test";
import { CustomSettingUsage } from "../../../../proxy/isolation/settings/custom_setting_usage.ts";

test.each([
  [1000, 0],
  [100, 1],
])("connections that are used up every %d ms are reported %d times", (intervalMs, expected) => {
  const usage = new CustomSettingUsage();
  const reports = Array.from({ length: 2000 }, (_, n) => usage.onFirstDefinition(n * intervalMs));
  expect(reports.filter(Boolean).length).toBe(expected);
});
