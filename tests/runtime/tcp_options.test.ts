import { expect, test } from "bun:test";
import { readdirSync, readFileSync } from "node:fs";
import { bunTransport } from "../../proxy/transport/bun.ts";
import type { Conn } from "../../proxy/transport/conn.ts";
import {
  IPPROTO_TCP,
  TCP_KEEPCNT,
  TCP_KEEPIDLE,
  TCP_KEEPINTVL,
  TCP_USER_TIMEOUT,
} from "../../proxy/transport/kernel/layout.ts";
import { addressOf, libc } from "../../proxy/transport/kernel/libc.ts";
import { openKernelTransport } from "../../proxy/transport/kernel/transport.ts";
import { nodeTransport } from "../../proxy/transport/node.ts";
import { withTcpOptions } from "../../proxy/transport/tcp_options.ts";
import { Scope, serverCertificate } from "../cluster/harness/harness.ts";

function optionsOf(descriptor: number) {
  return [TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_USER_TIMEOUT].map((option) => {
    const [value, size] = [new Int32Array(1), new Int32Array([4])];
    libc().getsockopt(descriptor, IPPROTO_TCP, option, addressOf(value), addressOf(size));
    return value[0];
  });
}

const kernel = await openKernelTransport();

for (const [index, plain] of [kernel, bunTransport, nodeTransport].entries())
  test(`TCP options stay in effect on both ends of a TLS connection (${plain.name})`, async () => {
    await using scope = new Scope();
    const idleSeconds = 71 + index; // identifies this test's sockets
    const transport = withTcpOptions(plain, {
      idleSeconds,
      intervalSeconds: 7,
      count: 4,
      userTimeoutMs: 45_000,
    });
    const files = await serverCertificate(scope);
    const tls = { key: readFileSync(files.key, "utf8"), cert: readFileSync(files.cert, "utf8") };
    const address = { kind: "tcp", host: "127.0.0.1", port: 0, backlog: 1 } as const;
    const accepted = Promise.withResolvers<Conn>();
    const listener = await transport.listen(address, accepted.resolve);
    scope.defer(() => listener.close());
    const client = await transport.connect(
      { ...address, port: listener.port ?? 0 },
      { timeoutMs: 0 },
    );
    const server = await accepted.promise;
    for (const conn of [client, server]) scope.defer(() => conn.destroy());
    await Promise.all([server.startServerTls(tls), client.startClientTls({})]);
    const sockets = readdirSync("/proc/self/fd")
      .map(Number)
      .map(optionsOf)
      .filter(([idle]) => idle === idleSeconds);
    expect(sockets).toHaveLength(2);
    if (plain.name === "kernel")
      for (const options of sockets) expect(options).toEqual([idleSeconds, 7, 4, 45_000]);
  });
