import { expect, test } from "bun:test";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { type NodeId, nodeId } from "../../../core/base/state.ts";
import type { ParallelConnect } from "../../../proxy/pool/parallel_connect.ts";
import { SlowStandbys } from "../../../proxy/pool/slow_standbys.ts";

/** Somebody logs in, and node 1 has let them in when `settled` resolves. Returns whom they go without. */
async function passedOver(settled: Promise<unknown>): Promise<readonly NodeId[]> {
  const doubted: NodeId[] = [];
  const slowStandbys = new SlowStandbys(
    async () => false,
    (node) => doubted.push(node),
  );
  const attempts: Pick<ParallelConnect, "settled" | "pending" | "abortPending"> = {
    settled: async () => void (await settled),
    pending: new Set([nodeId(1)]),
    abortPending: () => undefined,
  };
  await slowStandbys.awaitConnections(attempts as ParallelConnect, () => true);
  slowStandbys.stop();
  return doubted;
}

test("an unresponsive standby is skipped", async () => {
  expect(await passedOver(new Promise(() => undefined))).toEqual([nodeId(1)]);
});

test("a response that arrived while the event loop was blocked is not a timeout", async () => {
  const server = createServer();
  const connected = once(server, "connection");
  await once(server.listen(0, "127.0.0.1"), "listening");
  const client = connect((server.address() as AddressInfo).port, "127.0.0.1");
  const [standby] = (await connected) as [Socket];
  try {
    const waiting = passedOver(once(client, "data"));
    standby.write("R");
    const end = performance.now() + 700;
    while (performance.now() < end); // whoever is stopped reads nothing, and finds all timers due
    expect(await waiting).toEqual([]);
  } finally {
    for (const socket of [client, standby]) socket.destroy();
    server.close();
  }
});
