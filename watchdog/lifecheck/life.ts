/**
 * Runs the lifecheck (lifecheck.ts) every wd_interval and reports changes in peer liveness to the
 * watchdog.
 */

import type { Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import type { Heartbeat } from "../protocol/heartbeat.ts";
import {
  allHeard,
  checkHeartbeats,
  excuse,
  hear,
  type LifecheckNode,
  type LifeReport,
  noteQuery,
  type QueriedNode,
  unheard,
} from "./lifecheck.ts";

export type LifeOptions = {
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
  readonly reach: (server: string) => Promise<string | undefined>;
  readonly inRecovery: () => boolean;
  /** Whether a primary failover is in progress, which blocks logins on all pgpools. */
  readonly isFailingOver: () => boolean;
  /** Whether heartbeats are signed with wd_authkey. */
  readonly isSigned: () => boolean;
  /** Whether the node is known to be the leader or a standby. Only then does it send heartbeats. */
  readonly isPlaced: (id: number) => boolean;
  readonly report: (report: LifeReport) => void;
  /**
   * Called once all nodes have sent a heartbeat or responded to a query, which starts the check.
   */
  readonly started: () => void;
  /** Called when this host has lost its network. */
  readonly cutOff: () => void;
  /** Monotonic time in milliseconds. */
  readonly now: () => number;
  readonly log: Log;
};

/**
 * A round delayed by more than this means the process was suspended, so its results are unreliable.
 */
const LATE_MS = 1000;

export class LifeCheck {
  readonly #options: LifeOptions;
  #heard: ReturnType<typeof unheard>;
  #queried: readonly QueriedNode[];
  readonly #answered = new Set<number>();
  #isStarted = false;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #isOver = false;
  #lastRound: number;

  constructor(options: LifeOptions) {
    this.#options = options;
    this.#heard = unheard(options.nodes);
    this.#queried = options.nodes.map(({ id }) => ({
      id,
      points: options.lifePoints,
      dead: false,
    }));
    this.#lastRound = options.now();
  }

  start(): void {
    if (this.#options.method !== "external") this.#later();
  }

  stop(): void {
    this.#isOver = true;
    clearTimeout(this.#timer);
  }

  /** Handles a heartbeat with a valid hash. */
  hear(beat: Heartbeat, address: string): void {
    const { now, isSigned } = this.#options;
    this.#heard = hear(this.#heard, beat, address, now(), isSigned());
  }

  #later(): void {
    if (this.#isOver) return;
    this.#timer = setTimeout(() => void this.#round(), clampDelay(this.#options.intervalMs));
  }

  async #round(): Promise<void> {
    const { now, intervalMs, method, inRecovery, log } = this.#options;
    // After a pause of this process, heartbeats of other nodes may not have been read yet.
    const isLate = now() - this.#lastRound > intervalMs * 2 + LATE_MS;
    try {
      if (!isLate && (await this.#isConnected()) && !inRecovery()) {
        if (method === "heartbeat") this.#byHeartbeats();
        else await this.#byQueries();
      }
    } catch (error) {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      log.write("ERROR", "internal error", { detail });
    }
    this.#lastRound = now();
    this.#later();
  }

  async #isConnected(): Promise<boolean> {
    const { trustedServers, reach, cutOff, log } = this.#options;
    if (!this.#isStarted || trustedServers.length === 0) return true;
    const reasons = await Promise.all(trustedServers.map(reach));
    if (reasons.includes(undefined) || this.#isOver) return true;
    log.write("WARNING", "failed to ping trusted servers", {
      detail: trustedServers.map((server, at) => `${server}: ${reasons[at]}`).join("\n"),
    });
    cutOff();
    return false;
  }

  #start(): void {
    this.#isStarted = true;
    this.#options.log.write("LOG", "watchdog: lifecheck started");
    this.#options.started();
  }

  #byHeartbeats(): void {
    const { now, deadMs, isPlaced, report } = this.#options;
    if (!this.#isStarted) {
      if (!allHeard(this.#heard)) return;
      this.#start();
    }
    this.#heard = excuse(this.#heard, isPlaced, now());
    const [heard, reports] = checkHeartbeats(this.#heard, deadMs, now());
    this.#heard = heard;
    for (const each of reports) report(each);
  }

  async #byQueries(): Promise<void> {
    const { nodes, query, lifePoints, isFailingOver, report } = this.#options;
    const answers = await Promise.all(nodes.map(query));
    if (this.#isOver) return;
    if (!this.#isStarted) {
      for (const [at, node] of nodes.entries()) if (answers[at]) this.#answered.add(node.id);
      if (this.#answered.size < nodes.length) return;
      this.#start();
    }
    this.#queried = this.#queried.map((node, at) => {
      if (answers[at] !== true && isFailingOver()) return node;
      const [noted, change] = noteQuery(node, answers[at] === true, lifePoints);
      if (change !== undefined) report(change);
      return noted;
    });
  }
}
