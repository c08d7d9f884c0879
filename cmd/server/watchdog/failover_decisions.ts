/**
 * Decides on failovers: by a vote of the watchdog cluster where there is one, else at once. After `pgpool
 * upgrade` only the new process detaches, attaches and promotes PostgreSQL servers. The old one just stops
 * using servers that it loses.
 */
import type { OtherPgpools, RequestDetails, Verdict } from "../../../core/cluster/control.ts";
import type { FailoverRequest } from "../../../core/cluster/failover_request.ts";
import type { StatusStore } from "../../../proxy/cluster/controller.ts";

export class FailoverDecisions implements OtherPgpools {
  readonly #cluster: OtherPgpools | undefined;
  isInCharge = true;

  constructor(cluster: OtherPgpools | undefined) {
    this.#cluster = cluster;
  }

  get isLeader(): boolean {
    return this.isInCharge && (this.#cluster?.isLeader ?? true);
  }

  get leaderSince(): number | undefined {
    return this.#cluster?.leaderSince;
  }

  get isFollowing(): boolean {
    return this.isInCharge && this.#cluster?.isFollowing === true;
  }

  async judge(request: FailoverRequest, details: RequestDetails): Promise<Verdict> {
    if (this.isInCharge) return (await this.#cluster?.judge(request, details)) ?? "proceed";
    return request.kind === "detach" ? "quarantine" : "cancelled";
  }

  async follow(begins: boolean): Promise<void> {
    if (this.isInCharge) await this.#cluster?.follow(begins);
  }

  async awaitOthers(): Promise<void> {
    if (this.isInCharge) await this.#cluster?.awaitOthers();
  }

  /** Ignores writes unless this process has failover control. */
  writtenInCharge(store: StatusStore): StatusStore {
    return {
      ...store,
      write: (text) => {
        if (this.isInCharge) store.write(text);
      },
      remove: () => {
        if (this.isInCharge) store.remove();
      },
    };
  }
}
