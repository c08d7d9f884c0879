/** Hands a listening socket from one listener to the next while a client connects again and again. A test runs it. */
import { spawn } from "node:child_process";
import { setImmediate } from "node:timers/promises";
import { libc } from "../../proxy/transport/kernel/libc.ts";
import { openKernelTransport } from "../../proxy/transport/kernel/transport.ts";

const F_DUPFD = 0;
let shared: number | undefined;
const inherited = {
  onPort: () => [],
  mayAccept: Promise.resolve(),
  areShared: false,
  has: () => shared !== undefined,
  take: () => shared && libc().fcntl(shared, F_DUPFD, 0),
};
const transport = await openKernelTransport(inherited);
let onClient = () => {};
const nextClient = () =>
  new Promise<void>((resolve) => {
    onClient = resolve;
  });
const listen = () =>
  transport.listen({ kind: "tcp", host: "127.0.0.1", port: 0, backlog: 1 }, (conn) => {
    conn.destroy();
    onClient();
  });

let listener = await listen();
const loop = `while exec 3< /dev/tcp/127.0.0.1/${listener.port}; do read -u 3; done`;
const client = spawn("bash", ["-c", loop], { stdio: "ignore" });
// A client that no listener hears of lets this loop wait for ever.
for (let round = 0; round < 30; round++) {
  shared = listener.handover?.sockets[0]?.descriptor;
  const next = await listen();
  await nextClient();
  await setImmediate(); // as in an upgrade, the listener closes between event loop iterations
  await listener.close();
  listener = next;
  for (const _ of [1, 2]) await nextClient();
}
client.kill();
await listener.close();
