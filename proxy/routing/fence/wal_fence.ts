/**
 * Lets reads wait until a standby has replayed every commit from before their arrival, like Raft's
 * ReadIndex. All reads of a process share one query for the primary's position and one poll per
 * standby. Nothing is inferred from SQL, so it does not matter who made a commit.
 */

import type { Clock } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  type PrimaryPosition,
  parsePrimaryPosition,
  parseReplayPosition,
  primaryPositionSql,
  replayPositionSql,
  requiredPosition,
} from "../../../core/failover/servers/fence_positions.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { ReadDurations } from "./read_durations.ts";
import { ReplayPositions } from "./replay_positions.ts";

export type Sample = {
  readonly row: readonly (string | undefined)[] | undefined;
  readonly serverId: string | undefined;
  readonly sentAt: number;
};

export interface PositionSource {
  /** Resolves to undefined on failure. Calls must not overlap. */
  query(): Promise<Sample | undefined>;
  /** Undefined while disconnected. */
  readonly serverId: string | undefined;
  /** The fastest query so far, which excludes queueing. */
  readonly roundTripMs: number | undefined;
  /** Whether the server has recently rejected the login or the query. */
  readonly isDenied: boolean;
  /** Whether the server was stopped, stopping or starting at the last attempt. A timeout does not count. */
  readonly isDown: boolean;
  tick(): void;
  /** The next query reconnects. */
  close(): void;
}

/** The result of one query for the primary's position. */
export type FencePoint = {
  position: PrimaryPosition | undefined;
  receivedAt: number;
  /** Counts the queries. While the primary is down, a point repeats its last response and that number. */
  number: number;
};

export type FenceWait = {
  readonly point: FencePoint;
  /**
   * When the read's connection was opened. Undefined if it leads to another server than the poll:
   * the wait then ends as soon as the point is known.
   */
  readonly openedAt: number | undefined;
  readonly startedAt: number;
  /** Never called synchronously. */
  readonly onDone: (hasPassed: boolean) => void;
};

export type FenceDeps = {
  readonly primary: () => NodeId | undefined;
  readonly timeoutMs: () => number;
  readonly connect: (node: NodeId, sql: string) => PositionSource;
  readonly clock: Clock;
  readonly sleep: (ms: number) => Promise<void>;
};

type Standby = {
  readonly source: PositionSource;
  waits: FenceWait[];
  isPolling: boolean;
  /** Reads skip the standby until then, because a wait has expired. */
  behindUntil: number;
  probedAt: number;
  ticksBehind: number;
};

/** Spacing the primary's queries makes more reads share each. A few clients would only gain latency. */
const BATCH_INTERVAL_MS = 2;
const BATCH_SIZE_MIN = 4;
const POLL_INTERVAL_MS = 1;
/** Added to the timeout for servers that do not respond at all. It also covers a login. */
const RESPONSE_TIMEOUT_MS = 250;
const BEHIND_MS = 1000;
const BEHIND_PROBE_INTERVAL_MS = 50;
const COST_PROBE_INTERVAL_MS = 1000;
/** A standby's address may lead to several servers, of which another may be current. */
const RECONNECT_TICKS = 5;

const newPoint = (number: number): FencePoint => ({ position: undefined, receivedAt: 0, number });

export class WalFence {
  readonly positions = new ReplayPositions();
  readonly #durations = new ReadDurations();
  readonly clock: Clock;
  readonly #deps: FenceDeps;
  readonly #standbys = new Map<NodeId, Standby>();
  #primary: { readonly node: NodeId; readonly source: PositionSource } | undefined;
  #next = newPoint(1);
  /** The current primary's last response. */
  #last: FencePoint | undefined;
  /** The number of waits for `#next`. */
  #batchSize = 0;
  #isQuerying = false;
  #isWatching = false;

  constructor(deps: FenceDeps) {
    this.#deps = deps;
    this.clock = deps.clock;
  }

  /** The point of the next query, which will cover every commit acknowledged so far. */
  get nextPoint(): FencePoint {
    return this.#next;
  }

  /** The server whose position is polled for this node; undefined while that is unknown. */
  polledServer(node: NodeId): string | undefined {
    return this.#standbys.get(node)?.source.serverId;
  }

  /** Whether sessions must query the positions on their own connections. */
  isDenied(node: NodeId): boolean {
    return this.#primary?.source.isDenied === true || this.#standbyOf(node).source.isDenied;
  }

  /** `wait.point` must have a position or be `nextPoint`. */
  wait(node: NodeId, wait: FenceWait): void {
    const standby = this.#standbyOf(node);
    standby.waits.push(wait);
    if (wait.point !== this.#next) void this.#poll(standby);
    else {
      this.#batchSize++;
      if (!this.#isQuerying) void this.#queryPrimary();
    }
    if (!this.#isWatching) void this.#watchResponses();
  }

  /** Whether reads should skip this standby. A probe then finds out when it has caught up. */
  isBehind(node: NodeId, now: number): boolean {
    if (now >= this.#standbyOf(node).behindUntil) return false;
    this.#probe(node, now, BEHIND_PROBE_INTERVAL_MS);
    return true;
  }

  /** Records a read's response time on any node. */
  recordRead(read: StatementAnalysis, node: NodeId, ms: number): void {
    const server = node === this.#primary?.node ? this.#primary : this.#standbys.get(node);
    this.#durations.record(read, Math.max(0, ms - (server?.source.roundTripMs ?? 0)));
  }

  /**
   * Whether the primary would respond within the two round trips of a fence. Both include one round
   * trip to the primary, which cancels out. A probe keeps the round trips measured.
   */
  isFasterOnPrimary(read: StatementAnalysis, node: NodeId, now: number): boolean {
    if (this.#primary?.source.isDown === true) return false;
    if (this.#durations.meanMs(read) >= (this.#standbyOf(node).source.roundTripMs ?? 0))
      return false;
    this.#probe(node, now, COST_PROBE_INTERVAL_MS);
    return true;
  }

  /** Called once a second. */
  tick(): void {
    for (const source of this.#sources()) source.tick();
    for (const standby of this.#standbys.values()) {
      if (this.clock() >= standby.behindUntil) standby.ticksBehind = 0;
      else if (++standby.ticksBehind % RECONNECT_TICKS === 0) standby.source.close();
    }
  }

  /** Closes the connections. The next read opens them again. */
  disconnect(): void {
    for (const source of this.#sources()) source.close();
  }

  *#sources(): Generator<PositionSource> {
    if (this.#primary !== undefined) yield this.#primary.source;
    for (const { source } of this.#standbys.values()) yield source;
  }

  #standbyOf(node: NodeId): Standby {
    let standby = this.#standbys.get(node);
    if (standby === undefined) {
      const source = this.#deps.connect(node, replayPositionSql);
      const never = Number.NEGATIVE_INFINITY;
      standby = {
        source,
        waits: [],
        isPolling: false,
        behindUntil: never,
        probedAt: never,
        ticksBehind: 0,
      };
      this.#standbys.set(node, standby);
    }
    return standby;
  }

  #probe(node: NodeId, now: number, intervalMs: number): void {
    const standby = this.#standbyOf(node);
    if (standby.waits.length > 0 || now - standby.probedAt < intervalMs) return;
    standby.probedAt = now;
    this.wait(node, { point: this.#next, openedAt: now, startedAt: now, onDone: () => {} });
  }

  async #queryPrimary(): Promise<void> {
    this.#isQuerying = true;
    while (this.#batchSize > 0) {
      const point = this.#next;
      const nextAt = this.#batchSize < BATCH_SIZE_MIN ? 0 : this.clock() + BATCH_INTERVAL_MS;
      this.#next = newPoint(point.number + 1);
      this.#batchSize = 0;
      const node = this.#deps.primary();
      const source = this.#primarySource(node);
      const sample = await source?.query();
      const position =
        node === this.#deps.primary() ? parsePrimaryPosition(sample?.row) : undefined;
      if (position !== undefined) {
        point.position = requiredPosition(this.#last?.position, position);
        this.#last = point;
      } else if (source?.isDown === true) Object.assign(point, this.#last);
      point.receivedAt = this.clock();
      for (const standby of this.#standbys.values()) {
        this.#settle(standby, (wait) => wait.point === point && point.position === undefined);
        void this.#poll(standby);
      }
      if (point.receivedAt < nextAt) await this.#deps.sleep(nextAt - point.receivedAt);
    }
    this.#isQuerying = false;
  }

  #primarySource(node: NodeId | undefined): PositionSource | undefined {
    if (this.#primary?.node !== node) {
      this.#primary?.source.close();
      this.#last = undefined;
      this.#primary =
        node === undefined
          ? undefined
          : { node, source: this.#deps.connect(node, primaryPositionSql) };
    }
    return this.#primary?.source;
  }

  /** Only a poll sent after the deadline expires a wait, so a slow network is not taken for lag. */
  async #poll(standby: Standby): Promise<void> {
    if (standby.isPolling) return;
    standby.isPolling = true;
    while (standby.waits.some(hasPosition)) {
      const sample = await standby.source.query();
      if (sample === undefined) {
        this.#settle(standby, hasPosition);
        break;
      }
      const { row, serverId, sentAt } = sample;
      this.positions.record(serverId, parseReplayPosition(row), sentAt);
      const isPolled = (wait: FenceWait) => hasPosition(wait) && readyAt(wait) <= sentAt;
      const deadline = sentAt - this.#deps.timeoutMs();
      this.#settle(standby, (wait) => isPolled(wait) && readyAt(wait) <= deadline);
      if (standby.waits.some(isPolled)) await this.#deps.sleep(POLL_INTERVAL_MS);
    }
    standby.isPolling = false;
  }

  async #watchResponses(): Promise<void> {
    this.#isWatching = true;
    do {
      await this.#deps.sleep(RESPONSE_TIMEOUT_MS / 5);
      const deadline = this.clock() - this.#deps.timeoutMs() - RESPONSE_TIMEOUT_MS;
      for (const standby of this.#standbys.values())
        this.#settle(standby, ({ startedAt }) => startedAt <= deadline);
    } while (this.#standbys.values().some(({ waits }) => waits.length > 0));
    this.#isWatching = false;
  }

  /** Ends the waits that have passed or expired. Their callbacks may add new ones. */
  #settle(standby: Standby, hasExpired: (wait: FenceWait) => boolean): void {
    const { waits, source } = standby;
    if (waits.length === 0) return;
    standby.waits = [];
    const { serverId } = source;
    for (const wait of waits) {
      const { point, openedAt } = wait;
      const hasPassed =
        point.position !== undefined &&
        (openedAt === undefined || this.positions.hasReplayed(serverId, openedAt, point.position));
      if (!hasPassed && !hasExpired(wait)) standby.waits.push(wait);
      else {
        if (openedAt !== undefined) standby.behindUntil = hasPassed ? 0 : this.clock() + BEHIND_MS;
        wait.onDone(hasPassed);
      }
    }
  }
}

const hasPosition = ({ point }: FenceWait): boolean => point.position !== undefined;

/** When the wait began to depend on the standby alone. */
const readyAt = ({ point, startedAt }: FenceWait): number => Math.max(point.receivedAt, startedAt);
