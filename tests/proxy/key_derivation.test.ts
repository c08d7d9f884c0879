import { expect, test } from "bun:test";
import { deriveScramKeysAsync, type ScramKeys } from "../../core/auth/scram_keys.ts";
import { keyDerivation } from "../../proxy/key_derivation.ts";

const work = { password: Uint8Array.of(1), salt: Uint8Array.of(2), iterations: 4096 };

test("keys are computed while no thread is free", async () => {
  const derive = keyDerivation(() => new Promise(() => {}));
  expect(await derive(work)).toEqual(await deriveScramKeysAsync(work));
});

test("keys are left to threads that are only busy", async () => {
  const result = {} as ScramKeys;
  let queue = Promise.resolve(result);
  const derive = keyDerivation(() => {
    queue = queue.then(() => Bun.sleep(10)).then(() => result);
    return queue;
  });
  for (const keys of await Promise.all(Array.from({ length: 30 }, () => derive(work))))
    expect(keys).toBe(result);
});
