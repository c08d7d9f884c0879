import { afterEach, expect, jest, test } from "bun:test";
import { deriveScramKeysAsync, type ScramKeys } from "../../../core/auth/scram_keys.ts";
import { keyDerivation } from "../../../proxy/auth/key_derivation.ts";

const work = { password: Uint8Array.of(1), salt: Uint8Array.of(2), iterations: 4096 };

afterEach(() => void jest.useRealTimers());

test("keys are computed while no thread is free", async () => {
  const derive = keyDerivation(() => new Promise(() => {}));
  expect(await derive(work)).toEqual(await deriveScramKeysAsync(work));
});

test("keys are left to threads that are only busy", async () => {
  const result = {} as ScramKeys;
  jest.useFakeTimers();
  const queue: (() => void)[] = [];
  const derive = keyDerivation(() => new Promise((resolve) => queue.push(() => resolve(result))));
  // The threads finish a key every 30 ms, so the last caller waits for 900 ms.
  for (const keys of Array.from({ length: 30 }, () => derive(work))) {
    jest.advanceTimersByTime(30);
    queue.shift()?.();
    expect(await keys).toBe(result);
  }
});
