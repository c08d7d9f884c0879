/**
 * Withholds reads from a standby after its address or the primary's has led to another server, until
 * it has replayed a marker from the primary.
 */

import { setTimeout as sleep } from "node:timers/promises";
import type { Log } from "../../../core/base/ports.ts";
import { isLive, type NodeId } from "../../../core/base/state.ts";
import {
  type Marker,
  type MarkerStatus,
  markerStatus,
  randomOutcomes,
  readMarkerSql,
  writeMarkerSql,
} from "../../../core/failover/replication/replication_marker.ts";
import { FOREIGN_SERVER_HINT } from "../../../core/failover/servers/foreign_server.ts";
import { serverIdSql } from "../../../core/failover/servers/timeline.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { reasonOf } from "../../server/connection.ts";
import type { Controller } from "../controller.ts";
import { isPermanent } from "../health/refused_queries.ts";
import { FaultLog } from "./fault_log.ts";

export type StandbyVerifierPorts = {
  readonly controller: Controller;
  readonly log: Log;
  readonly signal: AbortSignal;
  readonly isEnabled: () => boolean;
  readonly withNode: <T>(node: NodeId, run: (backend: Backend) => Promise<T>) => Promise<T>;
  /** False during a failover, and for a server that is not accepted as the primary. */
  readonly mayWrite: (node: NodeId, serverId: string) => Promise<boolean>;
  /** Precedes the standby's first read. */
  readonly onVerified: () => Promise<void>;
  /** Repeated until a check has marked the standby as foreign, since a running one can miss it. */
  readonly onDiverged: () => void;
};

/** What a connection or a probe has reached. */
export type SeenServer = {
  readonly node: NodeId;
  readonly serverId: string;
  readonly inRecovery: boolean;
  /** The IP address; undefined on a Unix socket. */
  readonly address: string | undefined;
};

/** One standby's verification. A new one replaces it whenever a server changes. */
type Attempt = {
  readonly startedAt: number;
  marker?: Marker | undefined;
  /** The server that has replayed other transactions. */
  divergedId?: string | undefined;
  error?: string | undefined;
};

const POLL_MS = 20;
/** For a new marker, which the primary takes up to wal_writer_delay to send. */
const POLLS_MAX = 40;
const RETRY_MS = 1000;
const STARTUP_WAIT_MS = 1000;
/** For an attempt that is still running, as on a busy machine. */
const STARTUP_WAIT_MAX_MS = 5000;
/** A standby takes wal_retrieve_retry_interval to reconnect, and one that uses log shipping never does. */
const SENDER_WAIT_MS = 10_000;
const WARN_AFTER_MS = 15_000;

const serverSql = `SELECT ${serverIdSql}`;
const primarySql = `SELECT ${serverIdSql}, EXISTS (SELECT FROM pg_catalog.pg_stat_replication)
  WHERE NOT pg_catalog.pg_is_in_recovery()`;

export class StandbyVerifier {
  readonly #ports: StandbyVerifierPorts;
  readonly #faults: FaultLog;
  /** The primary and its known standbys. A promotion keeps a server's ID. Empty at startup. */
  readonly #members = new Set<string>();
  /** The IP addresses of each node's known servers. */
  readonly #addresses = new Map<NodeId, Set<string | undefined>>();
  readonly #attempts = new Map<NodeId, Attempt>();
  #running: Promise<void> | undefined;
  #isVerifying = false;
  #wake = new AbortController();

  constructor(ports: StandbyVerifierPorts) {
    this.#ports = ports;
    this.#faults = new FaultLog(ports.log);
  }

  /** Whether this server has replayed other transactions than the primary's. */
  hasDiverged(node: NodeId, serverId: string | undefined): boolean {
    return serverId !== undefined && this.#attempts.get(node)?.divergedId === serverId;
  }

  /** Waits briefly, so that the first clients can use a standby that needed a marker. */
  async start(): Promise<void> {
    this.wake();
    const { controller, signal } = this.#ports;
    const startedAt = performance.now();
    const hasTime = () =>
      performance.now() - startedAt < (this.#isVerifying ? STARTUP_WAIT_MAX_MS : STARTUP_WAIT_MS);
    const isWaiting = () => this.#pending.length > 0 && controller.state.primary !== undefined;
    while (isWaiting() && !signal.aborted && hasTime()) await sleep(POLL_MS);
  }

  /** A restart cannot be told from a virtual IP address that has moved to a copy. */
  onPrimarySeen({ node, serverId }: Pick<SeenServer, "node" | "serverId">): void {
    if (this.#members.has(serverId)) return;
    const isFirst = this.#members.size === 0;
    this.#members.clear();
    this.#members.add(serverId);
    if (!isFirst) this.requireAll(node);
  }

  /**
   * A standby at a known address, or at startup, needs no marker if the primary streams and the
   * standby has received exactly its WAL. Only a probe knows that, so `isCurrent` is undefined for a client's connection.
   */
  onStandbySeen({ node, serverId, inRecovery, address }: SeenServer, isCurrent?: boolean): void {
    const attempt = this.#attempts.get(node);
    if (attempt?.divergedId !== undefined && attempt.divergedId !== serverId) this.require(node);
    if (!inRecovery || attempt !== undefined || this.#members.size === 0) return;
    const hasMoved = this.#addresses.get(node)?.has(address) === false;
    if (this.#members.has(serverId) || (isCurrent && !hasMoved)) this.#add(node, serverId, address);
    else if (hasMoved || isCurrent === false) this.require(node);
  }

  #add(node: NodeId, serverId: string, address: string | undefined): void {
    this.#members.add(serverId);
    this.#addresses.set(node, (this.#addresses.get(node) ?? new Set()).add(address));
  }

  requireAll(primary: NodeId | undefined): void {
    for (const { id } of this.#ports.controller.state.nodes) if (id !== primary) this.require(id);
  }

  require(node: NodeId): void {
    const { controller, isEnabled } = this.#ports;
    if (!isEnabled() || (controller.state.nodes[node]?.port ?? 0) === 0) return;
    this.#attempts.set(node, { startedAt: performance.now() });
    controller.report(node, { isUnverified: true });
    this.wake();
  }

  /** Another primary needs another marker. */
  onPrimaryChanged(primary: NodeId): void {
    this.#finish(primary);
    for (const node of [...this.#attempts.keys()]) this.require(node);
  }

  /** Tries again without delay. */
  wake(): void {
    this.#wake.abort();
    if (this.#attempts.size > 0) this.#running ??= this.#run();
  }

  #finish(node: NodeId): void {
    if (this.#attempts.delete(node))
      this.#ports.controller.report(node, { isUnverified: undefined });
  }

  async #run(): Promise<void> {
    const { signal } = this.#ports;
    // The caller may still be changing the state.
    await Promise.resolve();
    for (;;) {
      this.#isVerifying = true;
      await this.#verifyAll();
      this.#isVerifying = false;
      this.#logDelays();
      if (this.#hasUnmarkedDivergence) this.#ports.onDiverged();
      if (this.#attempts.size === 0 || signal.aborted) break;
      const options = { signal: this.#wake.signal, ref: false };
      await sleep(RETRY_MS, undefined, options).catch(() => {});
    }
    this.#running = undefined;
  }

  get #hasUnmarkedDivergence(): boolean {
    const { nodes } = this.#ports.controller.state;
    return this.#attempts.entries().some(([id, { divergedId }]) => {
      const node = nodes[id];
      return divergedId !== undefined && node !== undefined && isLive(node) && !node.isForeign;
    });
  }

  /** The attempts that can make progress. */
  get #pending(): readonly (readonly [NodeId, Attempt])[] {
    const { nodes } = this.#ports.controller.state;
    return [...this.#attempts].filter(([id, { divergedId }]) => {
      const node = nodes[id];
      return divergedId === undefined && node !== undefined && isLive(node) && !node.isForeign;
    });
  }

  async #verifyAll(): Promise<void> {
    const { controller, isEnabled, signal } = this.#ports;
    this.#wake = new AbortController();
    for (const id of [...this.#attempts.keys()])
      if (!isEnabled() || (controller.state.nodes[id]?.port ?? 0) === 0) this.#finish(id);
    if (signal.aborted) return;
    const verify = async ([node, attempt]: readonly [NodeId, Attempt]) => {
      try {
        const pollsMax = attempt.marker === undefined ? POLLS_MAX : 1;
        attempt.marker ??= await this.#writeMarker(attempt);
        await this.#readMarker(node, attempt, pollsMax);
        attempt.error = undefined;
      } catch (error) {
        attempt.error = reasonOf(error);
        // Some managed services lack these functions, and their standbys cannot be verified.
        if (isPermanent(error) && this.#attempts.get(node) === attempt) this.#finish(node);
      }
    };
    await Promise.all(this.#pending.map(verify));
  }

  async #writeMarker({ startedAt }: Attempt): Promise<Marker | undefined> {
    const { controller, mayWrite, withNode } = this.#ports;
    const { primary } = controller.state;
    if (primary === undefined) return undefined;
    return await withNode(primary, async (backend) => {
      const [[serverId, hasSender] = []] = await queryRows(backend, primarySql);
      // WAL that no standby receives makes the primary diverge if it is replaced.
      if (hasSender !== "t" && performance.now() - startedAt < SENDER_WAIT_MS) return undefined;
      if (serverId === undefined || !(await mayWrite(primary, serverId))) return undefined;
      this.onPrimarySeen({ node: primary, serverId });
      const outcomes = randomOutcomes(Math.random);
      const rows = await queryRows(backend, writeMarkerSql(outcomes));
      return outcomes.map((outcome, at) => ({ xid: rows[at]?.[0] ?? "", outcome }));
    });
  }

  async #readMarker(node: NodeId, attempt: Attempt, pollsMax: number): Promise<void> {
    const { marker } = attempt;
    if (marker === undefined) return;
    const { withNode, onVerified } = this.#ports;
    const isCurrent = () => this.#attempts.get(node) === attempt;
    const { status, serverId, peer } = await withNode(node, async (backend) => {
      const [[serverId = ""] = []] = await queryRows(backend, serverSql);
      let status: MarkerStatus = "pending";
      for (let polls = 0; polls < pollsMax && status === "pending" && isCurrent(); polls++) {
        if (polls > 0) await sleep(POLL_MS);
        status = markerStatus(marker, (await queryRows(backend, readMarkerSql(marker)))[0]);
      }
      return { status, serverId, peer: backend.conn.peer };
    });
    if (status === "replayed") await onVerified();
    if (!isCurrent()) return;
    if (status === "expired") attempt.marker = undefined;
    else if (status === "diverged") attempt.divergedId = serverId;
    else if (status === "replayed") {
      this.#add(node, serverId, peer.kind === "tcp" ? peer.host : undefined);
      this.#finish(node);
    }
  }

  #logDelays(): void {
    const faults = this.#pending.map(([node, { error }]) => ({
      message: `node ${node} gets no reads, because it is not known to replicate the primary`,
      detail: error ?? "It has not replayed the primary's WAL since one of the servers changed.",
      hint: `If it is not just lagging: ${FOREIGN_SERVER_HINT}`,
      afterMs: WARN_AFTER_MS,
    }));
    this.#faults.update(faults, performance.now());
  }
}
