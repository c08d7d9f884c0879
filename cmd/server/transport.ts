/** Selects the socket implementation from `transport` and platform support. */

import type { Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { InheritedSockets, Transport } from "../../proxy/transport/conn.ts";
import { withTcpOptions } from "../../proxy/transport/tcp_options.ts";

const KERNEL_ONLY = [
  "tcp_keepalives_interval",
  "tcp_keepalives_count",
  "tcp_user_timeout",
] as const;

export async function openTransport(
  config: Config,
  log: Log,
  inherited?: InheritedSockets,
): Promise<Transport> {
  const transport = await chooseTransport(config, log, inherited);
  for (const name of transport.name === "kernel" ? [] : KERNEL_ONLY) {
    if (config[name] === 0) continue;
    const hint = "It requires Linux and transport = kernel.";
    log.write("WARNING", `${name} is ignored by transport "${transport.name}"`, { hint });
  }
  return withTcpOptions(transport, {
    idleSeconds: config.tcp_keepalives_idle,
    intervalSeconds: config.tcp_keepalives_interval,
    count: config.tcp_keepalives_count,
    userTimeoutMs: config.tcp_user_timeout,
  });
}

async function chooseTransport(
  config: Config,
  log: Log,
  inherited: InheritedSockets | undefined,
): Promise<Transport> {
  const isBun = typeof Bun !== "undefined";
  if (isBun && config.transport === "kernel") {
    const transport = await openKernelTransport(log, inherited);
    if (transport !== undefined) return transport;
  }
  if (isBun && config.transport !== "node") {
    return (await import("../../proxy/transport/bun.ts")).bunTransport;
  }
  return (await import("../../proxy/transport/node.ts")).nodeTransport;
}

async function openKernelTransport(
  log: Log,
  inherited: InheritedSockets | undefined,
): Promise<Transport | undefined> {
  try {
    const module = await import("../../proxy/transport/kernel/transport.ts");
    const transport = await module.openKernelTransport(inherited);
    log.write("LOG", "I/O method: epoll");
    return transport;
  } catch (error) {
    const detail = error instanceof Error ? error.message : String(error);
    log.write("LOG", "I/O method: Bun sockets", { detail });
    return undefined;
  }
}
