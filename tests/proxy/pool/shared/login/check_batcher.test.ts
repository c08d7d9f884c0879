import { expect, test } from "bun:test";
import { CheckBatcher } from "../../../../../proxy/pool/shared/login/check_batcher.ts";

test("logins share only a check that is sent after they arrive", async () => {
  const batcher = new CheckBatcher<number>();
  const [sent, response] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  let count = 0;
  const login = () =>
    batcher.join(async (closeBatch) => {
      closeBatch();
      const id = ++count;
      sent.resolve();
      await response.promise;
      return id;
    });
  const logins = [login(), login()];
  await sent.promise;
  logins.push(login(), login());
  response.resolve();
  expect(await Promise.all(logins)).toEqual([1, 1, 2, 2]);
});

test("a failed or hung check does not block the next", async () => {
  const batcher = new CheckBatcher<string>();
  await expect(batcher.join(() => Promise.reject(new Error("lost")))).rejects.toThrow("lost");
  await new Promise<void>((onSent) => {
    void batcher.join((closeBatch) => new Promise(() => onSent(closeBatch())));
  });
  expect(await batcher.join(async () => "same")).toBe("same");
});
