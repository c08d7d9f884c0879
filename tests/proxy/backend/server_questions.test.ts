import { expect, test } from "bun:test";
import { encodeBackend, readyForQuery } from "../../../core/wire/backend.ts";
import { startOf } from "../../../proxy/backend/server_questions.ts";
import { letIn, open, ServerConn, says } from "../server_conn.ts";

test("the start time is derived from the reported uptime", async () => {
  const ranForMs = 60_000;
  const row = encodeBackend({ kind: "DataRow", values: [Buffer.from(`${ranForMs / 1000}.0005`)] });
  const answer = Buffer.concat([row, readyForQuery("I")]);
  const backend = await open(new ServerConn([says(letIn), says(answer)]));
  const before = performance.now();
  const startedAt = await startOf(backend);
  expect(startedAt).toBeGreaterThanOrEqual(before - ranForMs - 0.5);
  expect(startedAt).toBeLessThan(backend.openedAt);
});
