import { expect, test } from "bun:test";
import { networkInterfaces } from "node:os";
import { nodeId } from "../../../../core/base/state.ts";
import { backendAt } from "../../../../proxy/failover/servers/backend_lookup.ts";

const backend = (id: number, hostname: string, port: number) => ({
  id: nodeId(id),
  hostname,
  port,
});

/** What the server of node 1 calls the server of node 0 when all are on this machine. */
test.each(["localhost", "127.0.0.1", "::1", "", "/run/postgresql", ...ownAddresses()])(
  "a local server is recognized as %p",
  async (host) => {
    for (const hostname of ["localhost", "127.0.0.1", "/tmp", ""]) {
      const backends = [backend(0, hostname, 5000), backend(1, "localhost", 5001)];
      expect(await backendAt({ host, port: 5000 }, nodeId(1), backends)).toBe(nodeId(0));
      expect(await backendAt({ host, port: 5002 }, nodeId(1), backends)).toBeUndefined();
    }
  },
);

test("localhost reported by a remote host means that host", async () => {
  const backends = [
    backend(0, "203.0.113.1", 5432),
    backend(1, "203.0.113.2", 5432),
    backend(2, "localhost", 5433),
    backend(3, "203.0.113.2", 5433),
  ];
  expect(await backendAt({ host: "localhost", port: 5433 }, nodeId(1), backends)).toBe(nodeId(3));
  expect(await backendAt({ host: "203.0.113.1", port: 5432 }, nodeId(1), backends)).toBe(nodeId(0));
  expect(await backendAt({ host: "127.0.0.1", port: 5433 }, nodeId(0), backends)).toBeUndefined();
});

function ownAddresses(): readonly string[] {
  const own = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  return own.filter(({ internal }) => !internal).map(({ address }) => address);
}
