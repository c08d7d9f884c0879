import { expect, test } from "bun:test";
import { BackendRefused } from "../../../core/auth/client.ts";
import { rememberRefusals } from "../../../proxy/failover/health/refused_queries.ts";
import type { Backend } from "../../../proxy/server/backend.ts";

function refusingServers(code: string) {
  const body = Buffer.from(`SERROR\0C${code}\0Mrefused\0\0`);
  const error = new BackendRefused(
    "refused",
    "",
    Buffer.from([69, 0, 0, 0, body.length + 4, ...body]),
  );
  const world = { now: 0, config: {}, sent: 0 };
  const refuse = () => {
    world.sent++;
    return Promise.reject(error);
  };
  const query = rememberRefusals(
    refuse,
    () => world.config,
    () => world.now,
  );
  const sentAfter = async (node: number, sql: string) => {
    await expect(query({ node } as Backend, sql)).rejects.toBe(error);
    return world.sent;
  };
  return { world, sentAfter };
}

test("a refused query is sent to that server again only after a reload or five minutes", async () => {
  const { world, sentAfter } = refusingServers("42501");
  expect([await sentAfter(0, "a"), await sentAfter(0, "a")]).toEqual([1, 1]);
  expect([await sentAfter(1, "a"), await sentAfter(0, "b")]).toEqual([2, 3]);
  world.config = {};
  expect([await sentAfter(0, "a"), await sentAfter(0, "a")]).toEqual([4, 4]);
  world.now = 300_000;
  expect(await sentAfter(0, "a")).toBe(5);
});

test("a canceled query is repeated", async () => {
  const { sentAfter } = refusingServers("57014");
  expect([await sentAfter(0, "a"), await sentAfter(0, "a")]).toEqual([1, 2]);
});
