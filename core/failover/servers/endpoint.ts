/**
 * Tracks the servers behind one node's address. A DNS name, Kubernetes Service or virtual IP may move to
 * another server or balance over several, and only new connections show where it leads.
 */

import type { ServerIdentity } from "../../base/state.ts";
import { supersedes } from "../primary/primary.ts";

/** Shared by all connections to one server. */
export type EndpointServer = { readonly retiredAt: number | undefined };

type Entry = {
  identity: ServerIdentity;
  retiredAt: number | undefined;
  /** The number of the last observation of this server. */
  lastSeen: number;
  /** It came back after being retired, so the address is probably round-robin. */
  hasReturned: boolean;
  /** Consecutive DNS responses without its address. */
  missedLookups: number;
};

/** Random balancing skips one of n servers 10n times in a row with a probability below 1 in 20,000. */
const MISSES_PER_SERVER = 10;

/** One DNS response may be incomplete. */
const MISSED_LOOKUPS_MAX = 2;

/** Outlasts stale DNS caches. After that, a move to an older timeline counts as a deliberate rollback. */
const ROLLBACK_AFTER_MS = 300_000;

export class Endpoint {
  readonly #servers = new Map<string, Entry>();
  #observations = 0;
  #hadPrimary = false;

  /**
   * Records a new connection. A primary behind the node that takes writes replaces the other servers at
   * once. Otherwise a server is retired when new connections have stopped reaching it.
   */
  observe(
    identity: ServerIdentity,
    isWriteNode: boolean,
    now: number,
  ): { readonly server: EndpointServer; readonly hasRetired: boolean } {
    if (isWriteNode && this.isSuperseded(identity))
      return { server: { retiredAt: now }, hasRetired: false };
    const server = this.#entryOf(identity);
    if (server.retiredAt !== undefined) {
      // A slow login may have connected before the address moved.
      if (identity.startedAt <= server.retiredAt) return { server, hasRetired: false };
      server.retiredAt = undefined;
      server.hasReturned = true;
    }
    server.identity = identity;
    server.missedLookups = 0;
    server.lastSeen = ++this.#observations;
    const isPrimary = isWriteNode && !identity.inRecovery;
    this.#hadPrimary ||= isPrimary;
    const missesMax = MISSES_PER_SERVER * this.#servers.size;
    let hasRetired = false;
    for (const [id, other] of this.#servers) {
      if (other === server) continue;
      const isGone = this.#observations - other.lastSeen >= missesMax;
      if (isGone) this.#servers.delete(id);
      const isReplaced = !other.hasReturned || supersedes(identity.lineage, other.identity.lineage);
      if (other.retiredAt === undefined && (isGone || (isPrimary && isReplaced))) {
        other.retiredAt = now;
        hasRetired = true;
      }
    }
    if (this.#servers.size === 1) server.hasReturned = false;
    return { server, hasRetired };
  }

  /** Whether the address recently led to a primary on a newer timeline. */
  isSuperseded({ lineage, startedAt }: ServerIdentity): boolean {
    return [...this.#servers.values()].some(
      ({ identity: other }) =>
        supersedes(other.lineage, lineage) && startedAt - other.startedAt < ROLLBACK_AFTER_MS,
    );
  }

  lastIdentityOf(id: string): ServerIdentity | undefined {
    return this.#servers.get(id)?.identity;
  }

  #entryOf(identity: ServerIdentity): Entry {
    let entry = this.#servers.get(identity.id);
    if (entry === undefined) {
      entry = { identity, retiredAt: undefined, lastSeen: 0, hasReturned: false, missedLookups: 0 };
      this.#servers.set(identity.id, entry);
    }
    return entry;
  }

  /** Retires the servers that have left DNS, when no probe can log in. Returns true if there were any. */
  retireUnlisted(addresses: readonly string[], now: number): boolean {
    let hasRetired = false;
    for (const server of this.#servers.values()) {
      if (addresses.includes(server.identity.address)) server.missedLookups = 0;
      else if (server.retiredAt === undefined && ++server.missedLookups >= MISSED_LOOKUPS_MAX) {
        server.retiredAt = now;
        hasRetired = true;
      }
    }
    return hasRetired;
  }

  /** Called when the node gets another address. */
  retireAll(now: number): void {
    for (const server of this.#servers.values()) server.retiredAt ??= now;
  }

  /** Retires the servers of other clusters. Returns true if there were any. */
  retireForeign(systemIdentifier: string, now: number): boolean {
    const foreign = [...this.#servers.values()].filter(
      ({ retiredAt, identity }) =>
        retiredAt === undefined &&
        (identity.systemIdentifier ?? systemIdentifier) !== systemIdentifier,
    );
    for (const server of foreign) server.retiredAt = now;
    return foreign.length > 0;
  }

  /** Whether a server in use is missing from the DNS answer, or the writes now go to a standby. */
  mayHaveMoved(addresses: readonly string[], isWriteNode: boolean): boolean {
    return [...this.#servers.values()].some(
      ({ retiredAt, identity: { address, inRecovery } }) =>
        retiredAt === undefined &&
        (!addresses.includes(address) || (isWriteNode && this.#hadPrimary && inRecovery)),
    );
  }
}
