/**
 * Owns the current `ClusterState`: applies check results and session reports, publishes snapshots
 * to subscribers, and writes pgpool_status.
 */

import type { Clock, Log } from "../../core/base/ports.ts";
import {
  type BackendNode,
  type ClusteringMode,
  type ClusterState,
  isLive,
  type Lineage,
  type NodeId,
  type NodeStatus,
  nodeId,
  withNode,
  withPrimary,
} from "../../core/base/state.ts";
import type { BackendConfig } from "../../core/config/schema.ts";
import type { FailoverEffect } from "../../core/failover/transitions/failover.ts";
import {
  formatStatusFile,
  parseStatusFile,
  type RecordedStatus,
} from "../../core/failover/transitions/status_file.ts";

/** The storage of pgpool_status. `read` returns undefined when there is no file. */
export interface StatusStore {
  readonly path: string;
  read(): Uint8Array | undefined;
  write(text: string): void;
  remove(): void;
}

/** The `change` of a FailoverEffect. Missing properties stay the same. */
export type StateChange = Omit<Extract<FailoverEffect, { readonly kind: "change" }>, "kind">;

export type NodeReport = Pick<
  BackendNode,
  | "serverRole"
  | "identity"
  | "isSuperseded"
  | "isForeign"
  | "isUnverified"
  | "differingSetting"
  | "differingCustomSettings"
  | "noLoadBalance"
  | "isUnhealthy"
  | "isUnreachable"
  | "isWalHung"
  | "checkFault"
  | "checkError"
  | "replayPause"
  | "delay"
  | "delayByTime"
  | "replicationState"
  | "replicationSyncState"
  | "walPosition"
>;

/** `cause` explains a change of a node status or of the primary to operators. */
export type Subscriber = (state: ClusterState, cause?: string) => void;

export type RejoinOptions = {
  readonly isEnabled: () => boolean;
  /** The file pgpool_rejoinable, with one node ID per line; pgpool_status has Pgpool-II's format. */
  readonly store: StatusStore | undefined;
};

/** Retry delay after a failed write of pgpool_status. */
const RETRY_MS = 1000;

export class Controller {
  readonly #log: Log;
  readonly #clock: Clock;
  readonly #store: StatusStore;
  readonly #areAwaited: boolean;
  readonly #rejoin: RejoinOptions | undefined;
  readonly #subscribers: Subscriber[] = [];
  #state: ClusterState;
  #retry: ReturnType<typeof setTimeout> | undefined;

  constructor(options: {
    readonly mode: ClusteringMode;
    readonly backends: readonly BackendConfig[];
    readonly store: StatusStore;
    /** With `cluster_source`: a server that is down is attached again when it streams. */
    readonly areAwaited?: boolean;
    readonly rejoin?: RejoinOptions;
    readonly log: Log;
    readonly clock: Clock;
  }) {
    this.#areAwaited = options.areAwaited === true;
    this.#rejoin = options.rejoin;
    this.#log = options.log;
    this.#clock = options.clock;
    this.#store = options.store;
    const now = options.clock();
    const nodes = options.backends.map((backend) => initialNode(backend, options.mode, now));
    this.#state = { version: 1, mode: options.mode, nodes, primary: undefined };
  }

  get state(): ClusterState {
    return this.#state;
  }

  /** Called with every subsequent snapshot. */
  subscribe(subscriber: Subscriber): void {
    this.#subscribers.push(subscriber);
  }

  /** Reads pgpool_status, or discards it. */
  loadStatus(discard: boolean): void {
    const { path } = this.#store;
    if (discard) {
      this.#tryFileOperation("remove", () => this.#store.remove());
      this.#log.write("LOG", `Backend status file ${path} discarded`);
      this.saveStatus();
      return;
    }
    const content = this.#tryFileOperation("read", () => this.#store.read() ?? "missing");
    if (content === "missing") {
      this.#log.write("LOG", `Backend status file ${path} does not exist`);
    } else if (content !== undefined) {
      const file = parseStatusFile(content, this.#state.nodes.length);
      if (file.invalidLines > 0) {
        this.#log.write("WARNING", "invalid data in status file, ignoring...");
      }
      for (const [id, status] of file.statuses?.entries() ?? [])
        this.#loadNodeStatus(nodeId(id), status);
      this.#loadRejoinable();
    }
    this.saveStatus();
  }

  /** Errors are not fatal: each distinct one is logged once, and undefined is returned. */
  #tryFileOperation<T>(verb: string, operation: () => T): T | undefined {
    try {
      return operation();
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      const message = `could not ${verb} status file ${this.#store.path}`;
      if (this.#lastWarning !== detail) this.#log.write("WARNING", message, { detail });
      this.#lastWarning = detail;
      return undefined;
    }
  }
  #lastWarning: string | undefined;

  #loadNodeStatus(id: NodeId, recorded: RecordedStatus): void {
    const node = this.#state.nodes[id];
    if (node === undefined || node.status === "unused") return;
    // A server added while pgpool was stopped joins like one added by a reload.
    const status = recorded === "unused" && this.#areAwaited ? "down" : recorded;
    this.#log.write("LOG", `reading status file: ${id} th backend is set to ${status} status`);
    if (status === "unused")
      this.#log.write("WARNING", `node ${id} is configured, but is missing from the status file`, {
        hint: `It gets no statements until pcp_attach_node -n ${id}.`,
      });
    // The file does not say why a node was down, so an operator may have detached it.
    const isDown = status === "down";
    const isAwaited = isDown && this.#areAwaited;
    const wasDownAtStartup = recorded === "down";
    const change = { status, isRetired: isDown && !isAwaited, isAwaited, wasDownAtStartup };
    this.#publish(withNode(this.#state, id, change, this.#clock()), "read from pgpool_status");
  }

  #loadRejoinable(): void {
    const content = this.#tryFileOperation("read", () => this.#rejoin?.store?.read());
    const ids = content && new TextDecoder().decode(content).match(/^\d+$/gm);
    if (ids) this.change({ rejoinable: ids.map((id) => nodeId(Number(id))) });
  }

  /** Keeps the candidates that are down, in ascending order. */
  #rejoinable(
    nodes: readonly BackendNode[],
    candidates: readonly NodeId[] = [],
  ): readonly NodeId[] {
    if (!this.#rejoin?.isEnabled()) return [];
    return nodes
      .filter(({ id, status }) => status === "down" && candidates.includes(id))
      .map(({ id }) => id);
  }

  /** Marks a node `up` on its first connection. */
  connected(id: NodeId): void {
    if (this.#state.nodes[id]?.status === "waiting") this.#setStatus(id, "up", "first connection");
  }

  /** From now on, changes are not saved in pgpool_status. */
  freezeStatus(): void {
    this.#isStatusFrozen = true;
  }
  #isStatusFrozen = false;

  /** Applies a transition's changes atomically. */
  change(
    {
      statuses,
      byOperator,
      awaited,
      rejoinable,
      primary,
      lostPrimary,
      quarantinedPrimary,
      ongoing,
    }: StateChange,
    cause?: string,
  ): void {
    const now = this.#clock();
    let nodes = this.#state.nodes;
    for (const [id, status] of statuses ?? []) {
      // A status change invalidates earlier check results.
      const flags = { isRetired: byOperator === true, isAwaited: awaited === true };
      const change = { status, ...flags, wasDownAtStartup: false, ...this.#emptyReport };
      nodes = withNode({ ...this.#state, nodes }, id, change, now).nodes;
    }
    const failed = nodes
      .map(({ id }) => id)
      .filter((id) => (statuses?.has(id) ? !byOperator : this.#state.rejoinable?.includes(id)));
    const base = primary === undefined ? this.#state : withPrimary(this.#state, primary.is);
    this.#publish(
      {
        ...base,
        version: this.#state.version + 1,
        nodes,
        rejoinable: this.#rejoinable(nodes, rejoinable ?? failed),
        ...(lostPrimary !== undefined && { lostPrimary }),
        quarantinedPrimary:
          quarantinedPrimary === undefined ? this.#state.quarantinedPrimary : quarantinedPrimary.is,
        ongoing: ongoing === undefined ? this.#state.ongoing : ongoing.is,
      },
      cause,
    );
  }

  /** Called when the primary search ends. The main node is then used instead. */
  clearLostPrimary(): void {
    if (this.#state.lostPrimary === undefined) return;
    const version = this.#state.version + 1;
    this.#publish({ ...this.#state, version, lostPrimary: undefined });
  }

  setMayHaveDiverged(mayHaveDiverged: boolean): void {
    this.#publish({ ...this.#state, version: this.#state.version + 1, mayHaveDiverged });
  }

  setPromotionWaitReason(promotionWaitReason: string | undefined): void {
    const state = this.#state;
    if (state.primary !== undefined || state.promotionWaitReason === promotionWaitReason) return;
    this.#publish({ ...state, version: state.version + 1, promotionWaitReason });
  }

  setPrimary(id: NodeId | undefined): void {
    this.#publish(withPrimary(this.#state, id), "streaming replication check");
  }

  setLineage(lineage: Lineage | undefined): void {
    this.#publish({ ...this.#state, version: this.#state.version + 1, lineage });
  }

  setComparedSettings(comparedSettings: readonly string[]): void {
    if (this.#state.comparedSettings?.join() === comparedSettings.join()) return;
    this.#publish({ ...this.#state, version: this.#state.version + 1, comparedSettings });
  }

  /** Applies the results of a check. A new snapshot is published only after a change. */
  report(id: NodeId, report: Partial<NodeReport>): void {
    const node = this.#state.nodes[id];
    if (node === undefined) return;
    const entries = Object.entries(report) as [keyof NodeReport, unknown][];
    if (entries.every(([name, value]) => node[name] === value)) return;
    this.#publish(withNode(this.#state, id, report, this.#clock()));
  }

  /**
   * New weights, addresses and nodes. A new server starts down, unless `keepsStatus` lets it replace
   * an attached one. Sessions may finish their work on a removed node, which keeps its ID.
   */
  reconfigure(backends: readonly BackendConfig[], cause?: string, keepsStatus = false): void {
    const now = this.#clock();
    const before = this.#state.nodes;
    const configured = backends.map((backend): BackendNode => {
      const node = before[backend.id];
      const { hostname, port } = backend;
      if (node !== undefined && port !== 0 && node.hostname === hostname && node.port === port) {
        return { ...node, weight: backend.weightFraction };
      }
      const fresh = initialNode(backend, this.#state.mode, now);
      if (fresh.status === "unused") return { ...fresh, isRetired: true };
      if (keepsStatus && node !== undefined && isLive(node)) return fresh;
      return { ...fresh, status: "down", isAwaited: this.#areAwaited };
    });
    const removed = before.slice(backends.length).map(({ id }): BackendNode => {
      const fresh = initialNode(
        { id, hostname: "", port: 0, weightFraction: 0 },
        this.#state.mode,
        now,
      );
      return { ...fresh, isRetired: true };
    });
    const nodes = [...configured, ...removed];
    const { primary } = this.#state;
    const primaryNode = primary === undefined ? undefined : nodes[primary];
    const isPrimaryLive = primaryNode !== undefined && isLive(primaryNode);
    const base = isPrimaryLive ? this.#state : withPrimary(this.#state, undefined);
    const rejoinable = this.#rejoinable(nodes, base.rejoinable);
    this.#publish({ ...base, version: this.#state.version + 1, nodes, rejoinable }, cause);
    this.saveStatus();
  }

  /** A node's values before its first check. Only streaming replication has a delay. */
  get #emptyReport() {
    const delay = this.#state.mode === "streaming_replication" ? Number.POSITIVE_INFINITY : 0;
    return {
      serverRole: "unknown",
      replicationState: "",
      replicationSyncState: "",
      isUnhealthy: undefined,
      checkFault: undefined,
      delay,
    } as const;
  }

  #setStatus(id: NodeId, status: NodeStatus, cause: string): void {
    this.#publish(withNode(this.#state, id, { status }, this.#clock()), cause);
    this.saveStatus();
  }

  #publish(state: ClusterState, cause?: string): void {
    if (state === this.#state) return;
    this.#state = state;
    for (const subscriber of this.#subscribers) subscriber(state, cause);
  }

  /** Writes pgpool_status. When all nodes are down the file stays as it is, since it would be useless. */
  saveStatus(): void {
    if (this.#isStatusFrozen) return;
    clearTimeout(this.#retry);
    const { nodes, rejoinable = [] } = this.#state;
    if (nodes.length > 0 && !nodes.some(isLive)) {
      const message = "All the DB nodes are in down status and skip writing status file.";
      this.#log.write("WARNING", message);
      return;
    }
    const text = formatStatusFile(nodes.map(recordedStatus));
    const written = this.#tryFileOperation("write", () => {
      this.#store.write(text);
      if (rejoinable.length === 0) this.#rejoin?.store?.remove();
      else this.#rejoin?.store?.write(`${rejoinable.join("\n")}\n`);
      return true;
    });
    if (written) this.#lastWarning = undefined;
    else this.#retry = setTimeout(() => this.saveStatus(), RETRY_MS).unref();
  }
}

function initialNode(
  backend: Pick<BackendConfig, "id" | "hostname" | "port" | "weightFraction">,
  mode: ClusteringMode,
  now: number,
): BackendNode {
  return {
    id: backend.id,
    hostname: backend.hostname,
    port: backend.port,
    status: backend.port === 0 ? "unused" : "waiting",
    serverRole: "unknown",
    weight: backend.weightFraction,
    delay: mode === "streaming_replication" ? Number.POSITIVE_INFINITY : 0,
    delayByTime: false,
    replicationState: "",
    replicationSyncState: "",
    lastStatusChange: now,
  };
}

function recordedStatus(node: BackendNode): RecordedStatus {
  if (node.status === "unused") return "unused";
  return isLive(node) ? "up" : "down";
}
