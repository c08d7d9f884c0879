/**
 * Decides on failovers: by a vote of the watchdog cluster where there is one, else at once. After `pgpool
 * upgrade` only the new process detaches, attaches and promotes PostgreSQL servers. The old one just stops
 * using servers that it loses.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type {
  ClusterDecision,
  RequestDetails,
  WatchdogPeers,
} from "../../../core/failover/transitions/control.ts";
import type { FailoverRequest } from "../../../core/failover/transitions/failover_request.ts";
import type { StatusStore } from "../../../proxy/failover/controller.ts";

export class FailoverDecisions implements WatchdogPeers {
  readonly #cluster: WatchdogPeers | undefined;
  hasControl = true;

  constructor(cluster: WatchdogPeers | undefined) {
    this.#cluster = cluster;
  }

  get isLeader(): boolean {
    return this.hasControl && (this.#cluster?.isLeader ?? true);
  }

  get leaderSince(): number | undefined {
    return this.#cluster?.leaderSince;
  }

  get isFollowing(): boolean {
    return this.hasControl && this.#cluster?.isFollowing === true;
  }

  async decide(request: FailoverRequest, details: RequestDetails): Promise<ClusterDecision> {
    if (this.hasControl) return (await this.#cluster?.decide(request, details)) ?? "proceed";
    return request.kind === "detach" ? "quarantine" : "cancelled";
  }

  async otherLeader(): Promise<string | undefined> {
    return await this.#cluster?.otherLeader();
  }

  async notifyFollowPrimary(begins: boolean): Promise<void> {
    if (this.hasControl) await this.#cluster?.notifyFollowPrimary(begins);
  }

  async waitForPeers(drainMs: number): Promise<void> {
    if (this.hasControl) await this.#cluster?.waitForPeers(drainMs);
  }

  async confirmPrimary(node: NodeId): Promise<boolean> {
    return this.hasControl && (await this.#cluster?.confirmPrimary(node)) === true;
  }

  /** Ignores writes unless this process has failover control. */
  guardStore(store: StatusStore): StatusStore {
    return {
      path: store.path,
      read: () => store.read(),
      write: (text) => {
        if (this.hasControl) store.write(text);
      },
      remove: () => {
        if (this.hasControl) store.remove();
      },
    };
  }
}
