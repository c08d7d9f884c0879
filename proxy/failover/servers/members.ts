/**
 * Polls `cluster_source`, adding new servers and draining removed ones. Nothing changes if the
 * source is unreachable or returns no servers.
 */
import {
  assignNodeIds,
  formatMembersFile,
  hasSameServers,
  type MemberTable,
  markAllGone,
  markGone,
  parseMembersFile,
  withActiveMembers,
} from "../../../core/base/members.ts";
import type { Clock, Log } from "../../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../../core/base/state.ts";
import type { Topology } from "../../../core/failover/servers/patroni.ts";
import { sleep } from "../../server/connection.ts";
import type { StatusStore } from "../controller.ts";
import type { TopologySource } from "./sources.ts";

export type MemberPorts = {
  readonly source: TopologySource;
  /** The endpoints of Patroni, or the DNS name. */
  readonly sources: () => readonly string[];
  /** The file `pgpool_members`. */
  readonly store: StatusStore;
  /** The servers in pgpool.conf, by their node ids. */
  readonly configured: MemberTable;
  readonly log: Log;
  readonly clock: Clock;
};

/** Called after changes in the source. */
export type MemberCallbacks = {
  /** The set of servers or their addresses changed. */
  readonly changed: () => void;
  /** Drains a node. Resolves when no session uses it any more. */
  readonly leave: (node: NodeId) => Promise<void>;
  /** The primary, and the replication lags in bytes. */
  readonly onTopology: (leader: NodeId | undefined, lags: ReadonlyMap<NodeId, number>) => void;
  /** Excludes a node from load balancing, or includes it again. */
  readonly exclude: (node: NodeId, isExcluded: boolean) => void;
};

const POLL_INTERVAL_MS = 1000;

export class Members {
  readonly #ports: MemberPorts;
  readonly #stop = new AbortController();
  readonly #leaving = new Set<number>();
  /** Why a node is excluded from load balancing. */
  readonly #exclusions = new Map<NodeId, string>();
  #slots: MemberTable;
  #callbacks: MemberCallbacks | undefined;
  #lastWarning = "";
  #isPaused = false;
  /** The sources last written to the file. */
  #savedSources = "";
  #isDirty = false;

  constructor(ports: MemberPorts) {
    this.#ports = ports;
    this.#slots = [...ports.configured];
    this.#load();
  }

  /** By node id. */
  get places(): MemberTable {
    return this.#slots;
  }

  /** Resolves when at least one server is known. */
  async discover(): Promise<void> {
    const { signal } = this.#stop;
    await this.#poll();
    const isKnown = (slot: MemberTable[number]) => slot !== undefined && slot.state !== "gone";
    while (!signal.aborted && !this.#slots.some(isKnown)) {
      await sleep(POLL_INTERVAL_MS, signal);
      await this.#poll();
    }
  }

  /** Polls until `stop`. */
  watch(callbacks: MemberCallbacks): void {
    this.#callbacks = callbacks;
    for (const node of this.#exclusions.keys()) callbacks.exclude(node, true);
    void this.#pollLoop();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
  }

  async #pollLoop(): Promise<void> {
    const { signal } = this.#stop;
    while (!signal.aborted) {
      await sleep(POLL_INTERVAL_MS, signal);
      await this.#poll();
    }
  }

  async #poll(): Promise<void> {
    const { source, log } = this.#ports;
    const { signal } = this.#stop;
    if (signal.aborted) return;
    try {
      const reported = await unlessAborted(source(signal), signal);
      if (reported.members.length === 0) throw new Error("the server list is empty");
      if (this.#lastWarning !== "") log.write("LOG", "cluster_source is reachable again");
      this.#lastWarning = "";
      if (signal.aborted) return;
      this.#applyTopology(reported);
      if (this.#isDirty || this.#savedSources !== this.#ports.sources().join()) this.#save();
    } catch (error) {
      if (signal.aborted) return;
      const detail = error instanceof Error ? error.message : String(error);
      if (detail === this.#lastWarning) return;
      this.#lastWarning = detail;
      const isKnown = this.#slots.some((slot) => slot !== undefined);
      const message = `could not query cluster_source: ${isKnown ? "the servers known so far are used" : "clients wait until it responds"}`;
      log.write("WARNING", message, { detail });
    }
  }

  #applyTopology({ members, leader, lags, exclusions, isPaused = false }: Topology): void {
    const { clock, log } = this.#ports;
    // While Patroni is paused for maintenance, missing servers are still used.
    const all = isPaused ? withActiveMembers(this.#slots, members) : members;
    this.#updateSlots(assignNodeIds(this.#slots, all, clock()));
    if (isPaused !== this.#isPaused) {
      this.#isPaused = isPaused;
      log.write(
        "LOG",
        `Patroni's maintenance mode is ${isPaused ? "on: automatic failover is disabled" : "off"}`,
      );
    }
    const idOf = (name: string) => this.#slots.findIndex((slot) => slot?.name === name);
    for (const { name } of members) this.#setExclusion(nodeId(idOf(name)), exclusions?.get(name));
    const leaderId = leader === undefined ? -1 : idOf(leader);
    const nodeLags = [...(lags ?? [])].map(([name, lag]) => [nodeId(idOf(name)), lag] as const);
    this.#callbacks?.onTopology(leaderId < 0 ? undefined : nodeId(leaderId), new Map(nodeLags));
  }

  #setExclusion(node: NodeId, reason: string | undefined): void {
    // Also when unchanged, because a new address resets the node's state.
    this.#callbacks?.exclude(node, reason !== undefined);
    if (reason === this.#exclusions.get(node)) return;
    if (reason === undefined) this.#exclusions.delete(node);
    else this.#exclusions.set(node, reason);
    const change = reason === undefined ? "included in" : "excluded from";
    this.#ports.log.write("LOG", `node ${node} is ${change} load balancing`, { detail: reason });
  }

  #updateSlots(reported: MemberTable): void {
    const before = this.#slots;
    // Before startup there are no sessions to drain.
    const isServing = this.#callbacks !== undefined;
    const places = isServing ? reported : markAllGone(reported);
    this.#slots = places;
    if (!hasSameServers(before, places)) {
      this.#save();
      this.#logChanges(before);
      this.#callbacks?.changed();
    }
    const { leave } = this.#callbacks ?? {};
    for (const [id, slot] of places.entries()) {
      if (leave === undefined || slot?.state !== "leaving" || this.#leaving.has(id)) continue;
      void this.#drain(id, leave);
    }
  }

  #logChanges(before: MemberTable): void {
    for (const [id, slot] of this.#slots.entries()) {
      const { name, host, port, state } = slot ?? {};
      const old = before[id];
      const isSame = old?.host === host && old?.port === port && old?.state !== "gone";
      if (state !== "member" || isSame) continue;
      this.#ports.log.write("LOG", `node ${id} is server "${name}" at ${host}:${port}`);
    }
  }

  async #drain(id: number, leave: MemberCallbacks["leave"]): Promise<void> {
    const { log } = this.#ports;
    this.#leaving.add(id);
    const name = this.#slots[id]?.name;
    log.write("LOG", `server "${name}" has left the cluster: node ${id} is drained`);
    await leave(nodeId(id));
    this.#leaving.delete(id);
    if (!this.#stop.signal.aborted) this.#updateSlots(markGone(this.#slots, id));
  }

  // ---------------------------------------------------------------- persistence

  /** Reads the file. Servers in pgpool.conf take precedence. */
  #load(): void {
    const { store, log } = this.#ports;
    try {
      const content = store.read();
      if (content === undefined) return;
      const { sources, entries: known } = parseMembersFile(new TextDecoder().decode(content));
      if (!sources.some((each) => this.#ports.sources().includes(each))) {
        const detail = `They were discovered through ${sources.join(", ")}.`;
        log.write("LOG", `the servers in ${store.path} are not used`, { detail });
        return;
      }
      const configured = this.#slots;
      const isConfigured = (slot: MemberTable[number]) =>
        configured.some((each) => each?.host === slot?.host && each?.port === slot?.port);
      const length = Math.max(known.length, configured.length);
      this.#slots = Array.from(
        { length },
        (_, id) => configured[id] ?? (isConfigured(known[id]) ? undefined : known[id]),
      );
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      log.write("WARNING", `could not read ${store.path}: servers get new node ids`, { detail });
    }
  }

  #save(): void {
    const { store, log } = this.#ports;
    const sources = this.#ports.sources();
    this.#savedSources = sources.join();
    try {
      store.write(formatMembersFile({ sources, entries: this.#slots }));
      this.#isDirty = false;
    } catch (error) {
      if (this.#isDirty) return;
      this.#isDirty = true;
      const detail = error instanceof Error ? error.message : String(error);
      log.write("WARNING", `could not write ${store.path}`, { detail });
    }
  }
}

/** Rejects as soon as `signal` aborts, since a DNS lookup cannot be canceled. */
function unlessAborted<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const onAbort = () => reject(signal.reason);
    signal.addEventListener("abort", onAbort, { once: true });
    void work.then(resolve, reject).finally(() => signal.removeEventListener("abort", onAbort));
  });
}
