/**
 * Deduplicates listen addresses, such as `localhost, 127.0.0.1` or two paths to one directory.
 * Binding the second would fail with EADDRINUSE.
 */
import { lookup } from "node:dns/promises";
import { realpathSync } from "node:fs";
import { isIP, isIPv4 } from "node:net";
import { basename, dirname } from "node:path";
import type { ListenAddress } from "./conn.ts";

/** Returns all addresses of a host name. */
type Resolve = (host: string) => Promise<readonly string[]>;

type Distinct = {
  readonly addresses: readonly ListenAddress[];
  /** As written in pgpool.conf. */
  readonly duplicates: readonly string[];
};

/** An unresolvable name is retained, and fails later at bind. */
export async function dedupeAddresses(
  addresses: readonly ListenAddress[],
  resolve: Resolve = resolveHost,
): Promise<Distinct> {
  const hosts = addresses.flatMap((address) => (address.kind === "tcp" ? [address.host] : []));
  const seen = new Set<string>();
  const unique: ListenAddress[] = [];
  const duplicates: string[] = [];
  for (const address of addresses) {
    if (address.kind === "unix") {
      const endpoint = realSocketPath(address.path);
      if (seen.has(endpoint)) duplicates.push(address.path);
      else unique.push(address);
      seen.add(endpoint);
      continue;
    }
    const endpoints = await endpointsOf(address.host, hosts, resolve);
    const free = endpoints.filter((endpoint) => !seen.has(endpoint));
    for (const endpoint of free) seen.add(endpoint);
    if (free.length === 0) duplicates.push(address.host);
    else if (free.length === endpoints.length && !free.some(isWildcard)) unique.push(address);
    else unique.push(...free.map((host) => ({ ...address, host })));
  }
  return { addresses: unique, duplicates };
}

const isWildcard = (host: string): boolean => host === "*" || host === "0.0.0.0";

/** The addresses of a host. `*` and `::` mean all addresses of both families. */
async function endpointsOf(
  host: string,
  hosts: readonly string[],
  resolve: Resolve,
): Promise<readonly string[]> {
  if (hosts.length === 1) return [host];
  if (hosts.includes("*") || hosts.includes("::")) return ["*"];
  const found = await resolve(host).catch(() => [host]);
  if (!hosts.includes("0.0.0.0")) return found;
  return [...new Set(found.map((address) => (isIPv4(address) ? "0.0.0.0" : address)))];
}

async function resolveHost(host: string): Promise<readonly string[]> {
  if (isIP(host) !== 0) return [host];
  const found = await lookup(host, { all: true });
  return [...new Set(found.map(({ address }) => address))];
}

/** Resolves symlinks, such as /var/run to /run on Debian. */
function realSocketPath(path: string): string {
  try {
    return `${realpathSync(dirname(path))}/${basename(path)}`;
  } catch {
    return path; // a missing directory fails later at bind
  }
}
