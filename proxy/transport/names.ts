/**
 * Caches the last resolved addresses of the servers, as a fallback when DNS times out or drops a
 * name. A DNS failure does not show whether the server is up. (In a container network the name
 * disappears together with the server.)
 */
import { isIP } from "node:net";
import type { Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { resolveHost } from "./address.ts";
import type { Transport } from "./conn.ts";

/** Wraps a transport so that connects survive DNS failures once a name has resolved. */
export function withKnownNames(transport: Transport, log: Log): Transport {
  const names = new KnownNames(resolveHost, log);
  const resolve = (host: string) => names.resolve(host);
  return {
    ...transport,
    connect: (target, options) =>
      transport.connect(target.kind === "tcp" ? { ...target, resolve } : target, options),
  };
}

type Name = {
  /** Undefined until first resolved. */
  addresses: readonly string[] | undefined;
  /** The lookup in progress, shared by all callers. */
  asked: Promise<readonly string[]> | undefined;
  missing: boolean;
};

/** How long to wait for DNS before using the cached addresses. */
const PATIENCE_MS = 1000;
/** The shorter timeout after a failed lookup. */
const SHORT_PATIENCE_MS = 200;

export class KnownNames {
  readonly #lookup: (host: string) => Promise<readonly string[]>;
  readonly #log: Log;
  readonly #names = new Map<string, Name>();

  constructor(lookup: (host: string) => Promise<readonly string[]>, log: Log) {
    this.#lookup = lookup;
    this.#log = log;
  }

  /** Rejects with the resolver's error if nothing is cached. */
  async resolve(host: string): Promise<readonly string[]> {
    if (isIP(host) !== 0) return [host];
    const name = this.#names.get(host) ?? {
      addresses: undefined,
      asked: undefined,
      missing: false,
    };
    this.#names.set(host, name);
    name.asked ??= this.#ask(host, name);
    const { asked } = name;
    if (name.addresses === undefined) return await asked;
    const found = await within(name.missing ? SHORT_PATIENCE_MS : PATIENCE_MS, asked);
    const { addresses } = name;
    if (found !== undefined || addresses === undefined) return found ?? (await asked);
    if (!name.missing) {
      const message = `host name "${host}" could not be resolved: its last address is used`;
      this.#log.write("WARNING", message, { detail: addresses.join(", ") });
    }
    name.missing = true;
    return addresses;
  }

  async #ask(host: string, name: Name): Promise<readonly string[]> {
    try {
      const addresses = await this.#lookup(host);
      if (name.missing) this.#log.write("LOG", `host name "${host}" is resolved again`);
      name.addresses = addresses;
      name.missing = false;
      this.#takeOver(addresses);
      return addresses;
    } finally {
      name.asked = undefined;
    }
  }

  /** Drops stale addresses that now belong to another name. */
  #takeOver(addresses: readonly string[]): void {
    for (const other of this.#names.values()) {
      if (!other.missing || other.addresses === undefined) continue;
      const left = other.addresses.filter((address) => !addresses.includes(address));
      other.addresses = left.length > 0 ? left : undefined;
    }
  }
}

/** Resolves to undefined on failure or timeout. */
function within<T>(ms: number, asked: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => resolve(undefined), clampDelay(ms));
    const end = (value?: T) => {
      clearTimeout(timer);
      resolve(value);
    };
    asked.then(end, () => end());
  });
}
