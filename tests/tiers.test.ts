import { expect, test } from "bun:test";
import { readdirSync } from "node:fs";
import {
  bunSocketFiles,
  isRetryable,
  matchesGlob,
  poolLimitFiles,
  quickFiles,
  retryable,
  workerFiles,
} from "./tiers.ts";

const files = readdirSync(import.meta.dirname, { recursive: true }).map((path) => `tests/${path}`);

test("every listed file exists", () => {
  const listed = [...quickFiles, ...bunSocketFiles, ...poolLimitFiles, ...workerFiles];
  expect(listed.filter((file) => !files.includes(file))).toEqual([]);
  const globs = Object.keys(retryable).flatMap((glob) => Bun.$.braces(glob));
  expect(globs.filter((glob) => !files.some((file) => matchesGlob(glob, file)))).toEqual([]);
});

test("the quick tier is not retried", () => {
  expect(quickFiles.filter(isRetryable)).toEqual([]);
});

test("fewer than 20 files may be retried", () => {
  expect(files.filter(isRetryable).length).toBeLessThan(20);
});

test.each([
  ["failover/failover", false],
  ["native/native_faults", false],
  ["routing/consistency", false],
  ["protocol/faults_client", false],
  ["protocol/newest_server", true],
])("isRetryable() of %s is %p", (name, expected) => {
  expect(isRetryable(`tests/cluster/${name}.test.ts`)).toBe(expected);
});
