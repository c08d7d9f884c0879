/** Synchronizes the backend status from the watchdog leader. */
import { setTimeout as delay } from "node:timers/promises";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, STATUS_NUMBERS } from "../../../core/base/state.ts";
import type { ControlPlane } from "../../../proxy/cluster/control_plane.ts";
import {
  type LeadersFailover,
  requestAfterSilence,
} from "../../../watchdog/election/leaders_failover.ts";
import { observedAdoptionOf } from "../../../watchdog/election/observation.ts";
import { adoptionOf } from "../../../watchdog/election/requests.ts";
import type { ClusterService } from "../../../watchdog/host/host_side.ts";
import {
  type BackendStatus,
  type DetachedPrimary,
  NO_SECRETS,
} from "../../../watchdog/protocol/bodies.ts";

/** There may be no leader yet. */
const RETRY_MS = 1000;
/** The longest that an unresponsive pgpool can delay a failover. */
const INFORM_MS = 500;
const LOOK_MS = 2;

type Host = {
  log(message: string): void;
  service(): ClusterService;
  /** Undefined before the server has started. */
  cluster(): ControlPlane | undefined;
  /** Whether this pgpool is the leader and has the quorum for a failover. */
  isLeader(): boolean;
  isStopped(): boolean;
};

export class LeadersStatus {
  readonly #host: Host;
  #asking: Promise<void> | undefined;
  #asksAgain = false;
  /** Sequence numbers of the last request sent and the last that succeeded. */
  #asked = 0;
  #answered = 0;
  readonly #onAnswer: (() => void)[] = [];
  #failover: LeadersFailover | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly #closed = new AbortController();
  #observing: Promise<void> | undefined;

  constructor(host: Host) {
    this.#host = host;
  }

  /** The primary that another pgpool is failing over, until it is replaced or the search ends. */
  get detached(): DetachedPrimary | undefined {
    return this.#failover?.detached;
  }

  /** Queries the leader. Calls during a pending request are coalesced into one more request. */
  sync(): void {
    if (this.#asking !== undefined) {
      this.#asksAgain = true;
      return;
    }
    this.#asking = this.#takeOver().then(() => {
      this.#asking = undefined;
      this.#watchFailover();
      for (const tell of this.#onAnswer.splice(0)) tell();
      if (!this.#asksAgain) return;
      this.#asksAgain = false;
      this.sync();
    });
  }

  /** Retries until a leader responds or this node is the leader. Resolves to false on timeout. */
  async learn(limitMs: number): Promise<boolean> {
    const end = performance.now() + limitMs;
    const asked = this.#asked;
    for (;;) {
      this.sync();
      await this.idle();
      if (this.#answered > asked) return true;
      if (this.#host.isStopped() || performance.now() >= end) return false;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  /** Resolves when no request is pending. */
  async idle(): Promise<void> {
    while (this.#asking !== undefined) await this.#asking;
  }

  /** Resolves after the next request. */
  async next(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#onAnswer.push(resolve);
    await promise;
  }

  async adopt(told: Omit<BackendStatus, "nodeName">): Promise<void> {
    const cluster = this.#host.cluster();
    if (cluster === undefined) return;
    await cluster.carryOut(adoptionOf(cluster.state, told));
  }

  /** Follows the leader's status after leaving the cluster, until `close`. */
  observe(): void {
    const cluster = this.#host.cluster();
    if (cluster === undefined || this.#closed.signal.aborted) return;
    let last = "";
    let adopted = Promise.resolve();
    const adopt = (status: BackendStatus) => {
      const told = JSON.stringify(status);
      if (told === last) return adopted;
      last = told;
      adopted = adopted.then(async () => {
        for (const message of differences(cluster.state, status)) this.#host.log(message);
        await cluster.carryOut(observedAdoptionOf(cluster.state, status));
      });
      return adopted;
    };
    this.#observing = this.#host.service().observe(adopt, this.#closed.signal);
  }

  async close(): Promise<void> {
    this.#closed.abort();
    await this.#observing;
  }

  async #takeOver(): Promise<void> {
    const cluster = this.#host.cluster();
    if (cluster === undefined) return;
    const service = this.#host.service();
    const number = ++this.#asked;
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    const answer = await service.ask({ kind: "leader_data", request });
    if (service.isTrueLeader) this.#answered = number; // the local status is authoritative
    if (answer.kind !== "backend_status") {
      void this.#goOnAlone(cluster, answer.kind === "ok" && this.#host.isLeader());
      return;
    }
    const { status } = answer;
    const detached = status.detached ?? status.unreplaced;
    const told = JSON.stringify(status);
    const isKnown = this.#failover?.told === told;
    this.#failover = detached && { detached, told, heardAt: performance.now() };
    if (!isKnown) {
      this.#host.log("syncing the backend states from the LEADER watchdog node");
      for (const message of differences(cluster.state, status)) this.#host.log(message);
      await this.adopt(status);
    }
    this.#answered = number;
  }

  /**
   * Polls the leader every second during its failover and primary search, since it may fail too.
   */
  #watchFailover(): void {
    clearTimeout(this.#timer);
    if (this.#failover === undefined || this.#host.isStopped()) return;
    this.#timer = setTimeout(() => this.sync(), RETRY_MS).unref();
  }

  async #goOnAlone(cluster: ControlPlane, isLeader: boolean): Promise<void> {
    const before = this.#failover;
    const request = before && requestAfterSilence(before, isLeader, performance.now());
    if (before === undefined || request === undefined) return;
    const failover = { ...before, begun: request.kind };
    this.#failover = failover;
    const { kind } = await cluster.carryOut(request);
    if (request.kind !== "resume" || this.#failover !== failover) return;
    // The request is cancelled if this pgpool loses leadership while it is queued.
    this.#failover = kind === "refused" && !this.#host.isLeader() ? before : undefined;
  }
}

/** On the leader: waits a short time until the other pgpools have stopped using the detached primary. */
export async function awaitInformed(service: ClusterService, log: Log): Promise<void> {
  const end = performance.now() + INFORM_MS;
  const uninformed = () => (service.isTrueLeader ? service.view.uninformed : []);
  while (uninformed().length > 0 && performance.now() < end) await delay(LOOK_MS);
  for (const name of uninformed()) {
    log.write("WARNING", `clients of "${name}" may still use the detached primary`, {
      detail: `that pgpool has not confirmed the detachment within ${INFORM_MS} ms`,
    });
  }
}

function differences(state: ClusterState, told: BackendStatus): readonly string[] {
  const found: string[] = [];
  for (const [id, status] of told.statuses.entries()) {
    const node = state.nodes[id];
    if (node === undefined || status === 0) continue;
    const isDown = STATUS_NUMBERS[node.status] === STATUS_NUMBERS.down;
    if (isDown === (status === STATUS_NUMBERS.down)) continue;
    found.push(`backend:${id} is ${isDown ? "UP" : "DOWN"} on cluster leader "${told.nodeName}"`);
  }
  const primary = state.primary ?? -1;
  if (told.primary !== primary && told.primary >= 0) {
    found.push(
      `primary node:${told.primary} on leader watchdog node "${told.nodeName}" is different from local primary node:${primary}`,
    );
  }
  return found;
}
