import { expect, test } from "bun:test";
import { type CatalogRead, PAUSE, runRead } from "../../../proxy/catalog/catalog_read.ts";
import { hasPendingImmediate } from "../../../proxy/transport/immediate.ts";

test("the socket loop does not block while a read is paused", async () => {
  function* read(): CatalogRead<string> {
    yield PAUSE;
    return yield "SELECT 1";
  }
  const result = runRead(read(), async (sql) => `result of ${sql}`);
  expect(hasPendingImmediate()).toBe(true);
  expect(await result).toBe("result of SELECT 1");
});
