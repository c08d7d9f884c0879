/** Opens a connection to itself, closes all sockets, and must then end by itself. A test runs it. */
import { openKernelTransport } from "../../proxy/transport/kernel/transport.ts";

const transport = await openKernelTransport();
const listener = await transport.listen(
  { kind: "tcp", host: "127.0.0.1", port: 0, backlog: 1 },
  (server) => {
    server.handler = { onData: (chunk) => void server.send(chunk), onDrain() {}, onClose() {} };
  },
);
const target = { kind: "tcp", host: "127.0.0.1", port: listener.port ?? 0 } as const;
const client = await transport.connect(target, { timeoutMs: 10_000 });
await new Promise<void>((resolve) => {
  client.handler = { onData: () => resolve(), onDrain() {}, onClose() {} };
  client.send(Uint8Array.of(1));
});
client.destroy();
await listener.close();
