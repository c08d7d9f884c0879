import { afterEach, beforeEach, expect, jest, test } from "bun:test";
import { carriedOut } from "../../../cmd/server/pcp_service.ts";
import type { OrderResult } from "../../../core/cluster/control.ts";

beforeEach(() => void jest.useFakeTimers());
afterEach(() => void jest.useRealTimers());

test("a command that takes long is answered early, unless it waits for clients", async () => {
  const said: string[] = [];
  const { promise, resolve } = Promise.withResolvers<OrderResult>();
  const quick = carriedOut(promise).then(() => said.push("under way"));
  const graceful = carriedOut(promise, { gracefully: true }).then(() => said.push("done"));
  jest.advanceTimersByTime(60_000);
  await quick;
  expect(said).toEqual(["under way"]);
  resolve({ kind: "done" });
  await graceful;
  expect(said).toEqual(["under way", "done"]);
});

test("a refusal is an error with its reason", async () => {
  const refused = Promise.resolve<OrderResult>({ kind: "refused", why: "no", detail: "because" });
  await expect(carriedOut(refused)).rejects.toMatchObject({ message: "no", detail: "because" });
});
