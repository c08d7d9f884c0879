import { expect, test } from "bun:test";
import { getEventListeners } from "node:events";
import { Progress } from "../../../cmd/cli/progress.ts";
import { watchRecovery } from "../../../cmd/pcp/recovery_watch.ts";
import type { PcpClient } from "../../../pcp/client.ts";

test("polling does not accumulate abort listeners", async () => {
  const done = new AbortController();
  const listeners: number[] = [];
  const client = {
    async request() {
      listeners.push(getEventListeners(done.signal, "abort").length);
      if (listeners.length === 2) done.abort();
      return { texts: [] };
    },
    close() {},
  } as unknown as PcpClient;
  const progress = new Progress({ write() {}, isTerminal: false, width: 80 });
  await watchRecovery(async () => client, 0, progress, done.signal);
  expect(listeners).toEqual([0, 0]);
});
