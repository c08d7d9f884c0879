/**
 * Maps a standby's upstream host and port to a backend. pgpool.conf may use a different name for
 * the same machine.
 */
import { networkInterfaces } from "node:os";
import type { NodeId } from "../../../core/base/state.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import {
  isLocalHost,
  isSameServer,
  type ResolvedAddress,
} from "../../../core/failover/servers/server_address.ts";
import { resolveHost } from "../../transport/address.ts";

export type Address = { readonly host: string; readonly port: number };
type NodeAddress = { readonly id: NodeId; readonly hostname: string; readonly port: number };

/** On timeout, only host names are compared. */
const DNS_TIMEOUT_MS = 1000;

/** Undefined when it is not one of the backends. */
export async function backendAt(
  { host, port }: Address,
  reportedBy: NodeId,
  backends: readonly NodeAddress[],
): Promise<NodeId | undefined> {
  const resolved = await Promise.all(
    backends.map((each) => resolveAddress(each.hostname, each.port)),
  );
  const local = resolved[backends.findIndex(({ id }) => id === reportedBy)];
  const target = await resolveAddress(host, port, local);
  return backends.find((_, at) => isSameServer(resolved[at] ?? target, target))?.id;
}

/** `reportedBy` is the server that uses the host name; undefined for pgpool.conf. */
async function resolveAddress(
  host: string,
  port: number,
  reportedBy?: ResolvedAddress,
): Promise<ResolvedAddress> {
  const addresses = isLocalHost(host) ? [] : await addressesOf(host);
  // In Debian a machine's own name has a loopback address.
  if (!isLocalHost(host) && !addresses.some(isLocalHost)) {
    return { hosts: [host, ...addresses], port };
  }
  return { hosts: reportedBy?.hosts ?? localHosts(), port };
}

const addressesOf = (host: string): Promise<readonly string[]> =>
  withTimeoutOr(resolveHost(host), DNS_TIMEOUT_MS, []).catch(() => []);

function localHosts(): readonly string[] {
  const local = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  return ["localhost", ...local.map(({ address }) => address)];
}
