import { expect, test } from "bun:test";
import { encodeBackend, readyForQuery } from "../../../core/wire/backend.ts";
import { startTimeOf } from "../../../proxy/server/server_probes.ts";
import { acceptLogin, open, receive, ServerConn } from "../server_conn.ts";

test("the start time is derived from the reported uptime", async () => {
  const ranForMs = 60_000;
  const row = encodeBackend({ kind: "DataRow", values: [Buffer.from(`${ranForMs / 1000}.0005`)] });
  const response = Buffer.concat([row, readyForQuery("I")]);
  const backend = await open(new ServerConn([receive(acceptLogin), receive(response)]));
  const before = performance.now();
  const startedAt = await startTimeOf(backend);
  expect(startedAt).toBeGreaterThanOrEqual(before - ranForMs - 0.5);
  expect(startedAt).toBeLessThan(backend.openedAt);
});
