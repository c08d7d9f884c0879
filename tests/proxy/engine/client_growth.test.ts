import { expect, test } from "bun:test";
import { ClientGrowth } from "../../../proxy/engine/client_growth.ts";

test("GC runs while the client count grows, not during steady churn", () => {
  let collections = 0;
  const growth = new ClientGrowth(() => collections++);
  const growTo = (from: number, to: number) => {
    for (let count = from; count <= to; count++) growth.onClientAdded(count);
  };
  growTo(1, 127);
  expect(collections).toBe(0);
  growTo(128, 1300);
  expect(collections).toBe(10);
  for (let client = 0; client < 5000; client++) growth.onClientAdded(1300);
  growth.tick(1300);
  expect(collections).toBe(10);
  growth.tick(100); // the others have gone
  growTo(101, 400);
  expect(collections).toBe(12);
});
