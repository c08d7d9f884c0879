import { expect, mock, test } from "bun:test";
import { setImmediate } from "node:timers/promises";
import { EarlyCommits } from "../../../proxy/cache/early_commits.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { hasPendingImmediate } from "../../../proxy/transport/immediate.ts";
import { cacheParams } from "./cache_params.ts";

function readDuringCommits() {
  const { versions } = new QueryCache({ params: cacheParams, clock: () => 0 });
  const database = versions.database("db");
  const begin = () => versions.beginCommit(database, { kind: "tables", names: ["t"] });
  const commits = [begin(), begin()] as const;
  const early = new EarlyCommits(versions, database);
  early.read("anything");
  early.onResponsesComplete();
  return { versions, database, commits, early };
}

test("the last pending commit wakes the reader without a timer", async () => {
  const { versions, database, commits, early } = readDuringCommits();
  const resume = mock();
  early.whenVisible(resume);
  versions.cancelCommit(commits[0]);
  expect(early.arePending).toBe(true);
  versions.endCommit(database, commits[1]);
  expect(resume).not.toHaveBeenCalled();
  expect(hasPendingImmediate()).toBe(true);
  await setImmediate();
  expect(resume).toHaveBeenCalledTimes(1);
});

test("a reader that timed out is not resumed again", async () => {
  const { versions, database, commits, early } = readDuringCommits();
  const { promise, resolve } = Promise.withResolvers<void>();
  const resume = mock(resolve);
  early.whenVisible(resume);
  await promise;
  for (const commit of commits) versions.endCommit(database, commit);
  await setImmediate();
  expect(resume).toHaveBeenCalledTimes(1);
});
