/** Synchronizes the backend status from the watchdog leader. */
import { setTimeout as delay } from "node:timers/promises";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, STATUS_NUMBERS } from "../../../core/base/state.ts";
import type { CurrentControlPlane } from "../../../proxy/failover/current_control_plane.ts";
import { observerSyncRequest } from "../../../watchdog/election/observation.ts";
import {
  type RemoteFailover,
  requestAfterLeaderLoss,
} from "../../../watchdog/election/remote_failover.ts";
import { syncRequestOf } from "../../../watchdog/election/requests.ts";
import type { ClusterService } from "../../../watchdog/host/host_side.ts";
import {
  type BackendStatus,
  type DetachedPrimary,
  NO_SECRETS,
} from "../../../watchdog/protocol/bodies.ts";

/** There may be no leader yet. */
const RETRY_MS = 1000;
/** The longest that an unresponsive pgpool can delay a failover. */
const ACK_TIMEOUT_MS = 500;
const POLL_MS = 2;

type LeaderSyncDeps = {
  log(message: string): void;
  service(): ClusterService;
  /** Undefined before the server has started. */
  cluster(): CurrentControlPlane | undefined;
  /** Whether this pgpool is the leader and has the quorum for a failover. */
  isLeader(): boolean;
  isStopped(): boolean;
};

export class LeaderSync {
  readonly #deps: LeaderSyncDeps;
  #pending: Promise<void> | undefined;
  #needsResync = false;
  /** Sequence numbers of the last request sent and the last that succeeded. */
  #lastRequest = 0;
  #lastResponse = 0;
  readonly #waiters: (() => void)[] = [];
  #failover: RemoteFailover | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly #closed = new AbortController();
  #observing: Promise<void> | undefined;

  constructor(deps: LeaderSyncDeps) {
    this.#deps = deps;
  }

  /** The primary that another pgpool is failing over, until it is replaced or the search ends. */
  get detached(): DetachedPrimary | undefined {
    return this.#failover?.detached;
  }

  /** Queries the leader. Calls during a pending request are coalesced into one more request. */
  sync(): void {
    if (this.#pending !== undefined) {
      this.#needsResync = true;
      return;
    }
    this.#pending = this.#fetchStatus().then(() => {
      this.#pending = undefined;
      this.#watchFailover();
      for (const wake of this.#waiters.splice(0)) wake();
      if (!this.#needsResync) return;
      this.#needsResync = false;
      this.sync();
    });
  }

  /** Retries until a leader responds or this node is the leader. Resolves to false on timeout. */
  async syncWithRetry(timeoutMs: number): Promise<boolean> {
    const deadline = performance.now() + timeoutMs;
    const lastRequest = this.#lastRequest;
    for (;;) {
      this.sync();
      await this.idle();
      if (this.#lastResponse > lastRequest) return true;
      if (this.#deps.isStopped() || performance.now() >= deadline) return false;
      await delay(RETRY_MS);
    }
  }

  /** Resolves when no request is pending. */
  async idle(): Promise<void> {
    while (this.#pending !== undefined) await this.#pending;
  }

  /** Resolves after the next request. */
  async next(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#waiters.push(resolve);
    await promise;
  }

  /** The primary according to the leader. Does not change the local status. */
  async queryPrimary(): Promise<number | undefined> {
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    const response = await this.#deps.service().request({ kind: "leader_data", request });
    return response.kind === "backend_status" ? response.status.primary : undefined;
  }

  async adopt(reported: Omit<BackendStatus, "nodeName">): Promise<void> {
    const cluster = this.#deps.cluster();
    if (cluster === undefined) return;
    await cluster.execute(syncRequestOf(cluster.state, reported));
  }

  /** Follows the leader's status after leaving the cluster, until `close`. */
  observe(): void {
    const cluster = this.#deps.cluster();
    if (cluster === undefined || this.#closed.signal.aborted) return;
    let last = "";
    let adopted = Promise.resolve();
    const adopt = (status: BackendStatus) => {
      const reported = JSON.stringify(status);
      if (reported === last) return adopted;
      last = reported;
      adopted = adopted.then(async () => {
        for (const message of differences(cluster.state, status)) this.#deps.log(message);
        await cluster.execute(observerSyncRequest(cluster.state, status));
      });
      return adopted;
    };
    this.#observing = this.#deps.service().observe(adopt, this.#closed.signal);
  }

  async close(): Promise<void> {
    this.#closed.abort();
    await this.#observing;
  }

  async #fetchStatus(): Promise<void> {
    const cluster = this.#deps.cluster();
    if (cluster === undefined) return;
    const service = this.#deps.service();
    const number = ++this.#lastRequest;
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    const response = await service.request({ kind: "leader_data", request });
    if (service.isConfirmedLeader) this.#lastResponse = number; // the local status is authoritative
    if (response.kind !== "backend_status") {
      void this.#resumeFailover(cluster, response.kind === "ok" && this.#deps.isLeader());
      return;
    }
    const { status } = response;
    const detached = status.detached ?? status.unreplaced;
    const reported = JSON.stringify(status);
    const isUnchanged = this.#failover?.lastStatus === reported;
    this.#failover = detached && { detached, lastStatus: reported, receivedAt: performance.now() };
    if (!isUnchanged) {
      this.#deps.log("syncing the backend states from the LEADER watchdog node");
      for (const message of differences(cluster.state, status)) this.#deps.log(message);
      await this.adopt(status);
    }
    this.#lastResponse = number;
  }

  /**
   * Polls the leader every second during its failover and primary search, since it may fail too.
   */
  #watchFailover(): void {
    clearTimeout(this.#timer);
    if (this.#failover === undefined || this.#deps.isStopped()) return;
    this.#timer = setTimeout(() => this.sync(), RETRY_MS).unref();
  }

  async #resumeFailover(cluster: CurrentControlPlane, isLeader: boolean): Promise<void> {
    const before = this.#failover;
    const request = before && requestAfterLeaderLoss(before, isLeader, performance.now());
    if (before === undefined || request === undefined) return;
    const failover = { ...before, begun: request.kind };
    this.#failover = failover;
    const { kind } = await cluster.execute(request);
    if (request.kind !== "resume" || this.#failover !== failover) return;
    // The request is cancelled if this pgpool loses leadership while it is queued.
    this.#failover = kind === "refused" && !this.#deps.isLeader() ? before : undefined;
  }
}

/** On the leader: waits a short time until the other pgpools have stopped using the detached primary. */
export async function awaitDetachAcks(
  service: ClusterService,
  log: Log,
  drainMs: number,
): Promise<void> {
  const timeoutMs = ACK_TIMEOUT_MS + drainMs;
  const deadline = performance.now() + timeoutMs;
  const uninformed = () => (service.isConfirmedLeader ? service.view.unconfirmed : []);
  while (uninformed().length > 0 && performance.now() < deadline) await delay(POLL_MS);
  for (const name of uninformed()) {
    log.write("WARNING", `clients of "${name}" may still use the detached primary`, {
      detail: `that pgpool has not confirmed the detachment within ${timeoutMs} ms`,
    });
  }
}

function differences(state: ClusterState, reported: BackendStatus): readonly string[] {
  const found: string[] = [];
  for (const [id, status] of reported.statuses.entries()) {
    const node = state.nodes[id];
    if (node === undefined || status === 0) continue;
    const isDown = STATUS_NUMBERS[node.status] === STATUS_NUMBERS.down;
    if (isDown === (status === STATUS_NUMBERS.down)) continue;
    found.push(
      `backend:${id} is ${isDown ? "UP" : "DOWN"} on cluster leader "${reported.nodeName}"`,
    );
  }
  const primary = state.primary ?? -1;
  if (reported.primary !== primary && reported.primary >= 0) {
    found.push(
      `primary node:${reported.primary} on leader watchdog node "${reported.nodeName}" is different from local primary node:${primary}`,
    );
  }
  return found;
}
