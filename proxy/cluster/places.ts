/**
 * Maps a standby's upstream host and port to a backend. pgpool.conf may use a different name for
 * the same machine.
 */
import { networkInterfaces } from "node:os";
import type { NodeId } from "../../core/base/state.ts";
import { isOwnMachine, isSamePlace, type Place } from "../../core/cluster/place.ts";
import { resolveHost } from "../transport/address.ts";

export type Address = { readonly host: string; readonly port: number };
type Located = { readonly id: NodeId; readonly hostname: string; readonly port: number };

/** On timeout, only host names are compared. */
const RESOLVED_MS = 1000;

/** Undefined when it is not one of the backends. */
export async function backendAt(
  { host, port }: Address,
  saidBy: NodeId,
  backends: readonly Located[],
): Promise<NodeId | undefined> {
  const places = await Promise.all(backends.map((each) => placeOf(each.hostname, each.port)));
  const own = places[backends.findIndex(({ id }) => id === saidBy)];
  const meant = await placeOf(host, port, own);
  return backends.find((_, at) => isSamePlace(places[at] ?? meant, meant))?.id;
}

/** `reportedBy` is the server that uses the host name; undefined for pgpool.conf. */
async function placeOf(host: string, port: number, saidBy?: Place): Promise<Place> {
  const addresses = isOwnMachine(host) ? [] : await addressesOf(host);
  // In Debian a machine's own name has a loopback address.
  if (!isOwnMachine(host) && !addresses.some(isOwnMachine)) {
    return { hosts: [host, ...addresses], port };
  }
  return { hosts: saidBy?.hosts ?? ownHosts(), port };
}

async function addressesOf(host: string): Promise<readonly string[]> {
  const { promise: late, resolve } = Promise.withResolvers<readonly string[]>();
  const timer = setTimeout(() => resolve([]), RESOLVED_MS);
  const found = resolveHost(host).catch(() => []);
  return await Promise.race([found, late]).finally(() => clearTimeout(timer));
}

function ownHosts(): readonly string[] {
  const own = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  return ["localhost", ...own.map(({ address }) => address)];
}
