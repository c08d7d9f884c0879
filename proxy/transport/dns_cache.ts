/**
 * Caches the last resolved addresses of the servers, as a fallback when DNS times out or drops a
 * name. A DNS failure does not show whether the server is up. (In a container network the name
 * disappears together with the server.)
 */
import { isIP } from "node:net";
import type { Log } from "../../core/base/ports.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";
import { resolveHost } from "./address.ts";
import type { Transport } from "./conn.ts";

/** Wraps a transport so that connects survive DNS failures once a name has resolved. */
export function withDnsCache(transport: Transport, log: Log): Transport {
  const cache = new DnsCache(resolveHost, log);
  const resolve = (host: string) => cache.resolve(host);
  return {
    ...transport,
    connect: (target, options) =>
      transport.connect(target.kind === "tcp" ? { ...target, resolve } : target, options),
  };
}

type DnsEntry = {
  /** Undefined until first resolved. */
  addresses: readonly string[] | undefined;
  /** The lookup in progress, shared by all callers. */
  pending: Promise<readonly string[]> | undefined;
  isStale: boolean;
};

/** How long to wait for DNS before using the cached addresses. */
const LOOKUP_TIMEOUT_MS = 1000;
/** The shorter timeout after a failed lookup. */
const RETRY_TIMEOUT_MS = 200;

export class DnsCache {
  readonly #lookup: (host: string) => Promise<readonly string[]>;
  readonly #log: Log;
  readonly #entries = new Map<string, DnsEntry>();

  constructor(lookup: (host: string) => Promise<readonly string[]>, log: Log) {
    this.#lookup = lookup;
    this.#log = log;
  }

  /** Rejects with the resolver's error if nothing is cached. */
  async resolve(host: string): Promise<readonly string[]> {
    if (isIP(host) !== 0) return [host];
    const entry = this.#entries.get(host) ?? {
      addresses: undefined,
      pending: undefined,
      isStale: false,
    };
    this.#entries.set(host, entry);
    entry.pending ??= this.#refresh(host, entry);
    const { pending } = entry;
    if (entry.addresses === undefined) return await pending;
    const timeoutMs = entry.isStale ? RETRY_TIMEOUT_MS : LOOKUP_TIMEOUT_MS;
    const found = await withTimeoutOr(pending, timeoutMs, undefined).catch(() => undefined);
    const { addresses } = entry;
    if (found !== undefined || addresses === undefined) return found ?? (await pending);
    if (!entry.isStale) {
      const message = `host name "${host}" could not be resolved: using its cached address`;
      this.#log.write("WARNING", message, { detail: addresses.join(", ") });
    }
    entry.isStale = true;
    return addresses;
  }

  async #refresh(host: string, entry: DnsEntry): Promise<readonly string[]> {
    try {
      const addresses = await this.#lookup(host);
      if (entry.isStale) this.#log.write("LOG", `host name "${host}" is resolved again`);
      entry.addresses = addresses;
      entry.isStale = false;
      this.#dropReassigned(addresses);
      return addresses;
    } finally {
      entry.pending = undefined;
    }
  }

  /** Drops stale addresses that now belong to another name. */
  #dropReassigned(addresses: readonly string[]): void {
    for (const other of this.#entries.values()) {
      if (!other.isStale || other.addresses === undefined) continue;
      const remaining = other.addresses.filter((address) => !addresses.includes(address));
      other.addresses = remaining.length > 0 ? remaining : undefined;
    }
  }
}
