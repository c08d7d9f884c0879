/**
 * Runs the lifecheck (lifecheck.ts) every wd_interval and reports changes in peer liveness to the
 * watchdog.
 */

import type { Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { Heartbeat } from "../protocol/heartbeat.ts";
import {
  allSeen,
  checkHeartbeats,
  initialHeartbeats,
  type LifecheckNode,
  type LifecheckReport,
  type QueriedNode,
  recordHeartbeat,
  recordQuery,
  resetUnjoined,
} from "./lifecheck.ts";

export type LifecheckOptions = {
  readonly method: "heartbeat" | "query" | "external";
  readonly intervalMs: number;
  readonly deadMs: number;
  readonly lifePoints: number;
  /** The other nodes. */
  readonly nodes: readonly LifecheckNode[];
  /** Whether the peer responds to wd_lifecheck_query. Never rejects. */
  readonly query: (node: LifecheckNode) => Promise<boolean>;
  readonly trustedServers: readonly string[];
  /** Resolves to undefined when the server can be reached, else to the reason. Never rejects. */
  readonly ping: (server: string) => Promise<string | undefined>;
  readonly inRecovery: () => boolean;
  /** Whether a primary failover is in progress, which blocks logins on all pgpools. */
  readonly isFailingOver: () => boolean;
  /** Whether heartbeats are signed with wd_authkey. */
  readonly isSigned: () => boolean;
  /** Whether the node is known to be the leader or a standby. Only then does it send heartbeats. */
  readonly hasJoined: (id: number) => boolean;
  readonly report: (report: LifecheckReport) => void;
  /**
   * Called once all nodes have sent a heartbeat or responded to a query, which starts the check.
   */
  readonly started: () => void;
  /** Called when this host has lost its network. */
  readonly onIsolated: () => void;
  /** Monotonic time in milliseconds. */
  readonly now: () => number;
  readonly log: Log;
};

/**
 * A round delayed by more than this means the process was suspended, so its results are unreliable.
 */
const LATE_MS = 1000;

export class LifecheckRunner {
  readonly #options: LifecheckOptions;
  #heartbeats: ReturnType<typeof initialHeartbeats>;
  #queried: readonly QueriedNode[];
  readonly #responded = new Set<number>();
  #isStarted = false;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #isStopped = false;
  #lastRound: number;

  constructor(options: LifecheckOptions) {
    this.#options = options;
    this.#heartbeats = initialHeartbeats(options.nodes);
    this.#queried = options.nodes.map(({ id }) => ({
      id,
      points: options.lifePoints,
      dead: false,
    }));
    this.#lastRound = options.now();
  }

  start(): void {
    if (this.#options.method !== "external") this.#schedule();
  }

  stop(): void {
    this.#isStopped = true;
    clearTimeout(this.#timer);
  }

  /** Handles a heartbeat with a valid hash. */
  onHeartbeat(beat: Heartbeat, address: string): void {
    const { now, isSigned } = this.#options;
    this.#heartbeats = recordHeartbeat(this.#heartbeats, beat, address, now(), isSigned());
  }

  #schedule(): void {
    if (this.#isStopped) return;
    this.#timer = setTimeout(() => void this.#round(), clampDelay(this.#options.intervalMs));
  }

  async #round(): Promise<void> {
    const { now, intervalMs, method, inRecovery, log } = this.#options;
    // After a pause of this process, heartbeats of other nodes may not have been read yet.
    const isLate = now() - this.#lastRound > intervalMs * 2 + LATE_MS;
    try {
      if (!isLate && (await this.#isConnected()) && !inRecovery()) {
        if (method === "heartbeat") this.#checkHeartbeats();
        else await this.#checkQueries();
      }
    } catch (error) {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      log.write("ERROR", "internal error", { detail });
    }
    this.#lastRound = now();
    this.#schedule();
  }

  async #isConnected(): Promise<boolean> {
    const { trustedServers, ping, onIsolated, log } = this.#options;
    if (!this.#isStarted || trustedServers.length === 0) return true;
    const reasons = await Promise.all(trustedServers.map(ping));
    if (reasons.includes(undefined) || this.#isStopped) return true;
    log.write("WARNING", "failed to ping trusted servers", {
      detail: trustedServers.map((server, at) => `${server}: ${reasons[at]}`).join("\n"),
    });
    onIsolated();
    return false;
  }

  #start(): void {
    this.#isStarted = true;
    this.#options.log.write("LOG", "watchdog: lifecheck started");
    this.#options.started();
  }

  #checkHeartbeats(): void {
    const { now, deadMs, hasJoined, report } = this.#options;
    if (!this.#isStarted) {
      if (!allSeen(this.#heartbeats)) return;
      this.#start();
    }
    this.#heartbeats = resetUnjoined(this.#heartbeats, hasJoined, now());
    const [heartbeats, reports] = checkHeartbeats(this.#heartbeats, deadMs, now());
    this.#heartbeats = heartbeats;
    for (const each of reports) report(each);
  }

  async #checkQueries(): Promise<void> {
    const { nodes, query, lifePoints, isFailingOver, report } = this.#options;
    const results = await Promise.all(nodes.map(query));
    if (this.#isStopped) return;
    if (!this.#isStarted) {
      for (const [at, node] of nodes.entries()) if (results[at]) this.#responded.add(node.id);
      if (this.#responded.size < nodes.length) return;
      this.#start();
    }
    this.#queried = this.#queried.map((node, at) => {
      if (results[at] !== true && isFailingOver()) return node;
      const [updated, change] = recordQuery(node, results[at] === true, lifePoints);
      if (change !== undefined) report(change);
      return updated;
    });
  }
}
