/**
 * A primary fenced by `synchronous_fencing` still serves reads, which become stale after the
 * promotion. So each pgpool uses it only under a lease, and the leader outwaits that lease.
 */

import type { ClusterState, NodeId } from "../../../core/base/state.ts";

export const PRIMARY_LEASE_MS = 4000;
const RENEW_INTERVAL_MS = 1000;

export type PrimaryLeasePorts = {
  readonly state: () => Pick<ClusterState, "primary" | "quarantinedPrimary">;
  /** Whether another pgpool could fence this primary. */
  readonly isRequired: (primary: NodeId) => boolean;
  /** Whether the primary is known not to have been fenced before this call. Never rejects. */
  readonly confirm: (primary: NodeId) => Promise<boolean>;
  readonly quarantine: (primary: NodeId) => void;
  /** Monotonic, in milliseconds. */
  readonly clock: () => number;
  /** Starts a one-shot timer and returns its cancel function. */
  readonly after: (ms: number, wake: () => void) => () => void;
};

export class PrimaryLease {
  readonly #ports: PrimaryLeasePorts;
  #lease: { readonly node: NodeId; expiresAt: number } | undefined;
  #cancel: (() => void) | undefined;

  constructor(ports: PrimaryLeasePorts) {
    this.#ports = ports;
  }

  start(): void {
    this.#tick();
  }

  stop(): void {
    this.#cancel?.();
  }

  /** While this is true, a successful health check must not end the node's quarantine. */
  isExpired(node: NodeId): boolean {
    return this.#lease?.node === node && this.#lease.expiresAt <= this.#ports.clock();
  }

  #tick(): void {
    const { state, isRequired, clock, after, quarantine } = this.#ports;
    const { primary, quarantinedPrimary } = state();
    const node = primary ?? quarantinedPrimary;
    const now = clock();
    if (node === undefined || !isRequired(node)) this.#lease = undefined;
    else void this.#renew(node, now + PRIMARY_LEASE_MS);
    if (primary !== undefined && this.isExpired(primary)) quarantine(primary);
    const remainingMs = (this.#lease?.expiresAt ?? now) - now;
    const delayMs = remainingMs > 0 ? Math.min(remainingMs, RENEW_INTERVAL_MS) : RENEW_INTERVAL_MS;
    this.#cancel = after(delayMs, () => this.#tick());
  }

  /** The lease counts from the request, because the response may be delayed. */
  async #renew(node: NodeId, expiresAt: number): Promise<void> {
    if (this.#lease?.node !== node) this.#lease = { node, expiresAt };
    const lease = this.#lease;
    if (await this.#ports.confirm(node)) lease.expiresAt = Math.max(lease.expiresAt, expiresAt);
  }
}
