import { afterEach, beforeEach, expect, jest, test } from "bun:test";
import { awaitCommand } from "../../../cmd/server/pcp_service.ts";
import type { AdminResult } from "../../../core/failover/transitions/control.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

test("a command that takes long is answered early, unless it waits for clients", async () => {
  const output: string[] = [];
  const { promise, resolve } = Promise.withResolvers<AdminResult>();
  const quick = awaitCommand(promise).then(() => output.push("under way"));
  const graceful = awaitCommand(promise, { gracefully: true }).then(() => output.push("done"));
  jest.advanceTimersByTime(60_000);
  await quick;
  expect(output).toEqual(["under way"]);
  resolve({ kind: "done" });
  await graceful;
  expect(output).toEqual(["under way", "done"]);
});

test("a refusal is an error with its reason", async () => {
  const refused = Promise.resolve<AdminResult>({ kind: "refused", why: "no", detail: "because" });
  await expect(awaitCommand(refused)).rejects.toMatchObject({ message: "no", detail: "because" });
});
