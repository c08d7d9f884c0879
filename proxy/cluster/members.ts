/**
 * Polls `cluster_source`, adding new servers and draining removed ones. Nothing changes if the
 * source is unreachable or returns no servers.
 */
import {
  formatPlaces,
  isSameUse,
  type Places,
  parsePlaces,
  placesAfter,
  withoutAllLeft,
  withoutLeft,
  withPresent,
} from "../../core/base/members.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../core/base/state.ts";
import type { Told } from "../../core/cluster/patroni.ts";
import { pause } from "../backend/connection.ts";
import type { StatusStore } from "./controller.ts";
import type { Source } from "./sources.ts";

export type MemberPorts = {
  readonly source: Source;
  /** The endpoints of Patroni, or the DNS name. */
  readonly sources: () => readonly string[];
  /** The file `pgpool_members`. */
  readonly store: StatusStore;
  /** The servers in pgpool.conf, by their node ids. */
  readonly named: Places;
  readonly log: Log;
  readonly clock: Clock;
};

/** Called after changes in the source. */
export type MemberOrders = {
  /** The set of servers or their addresses changed. */
  readonly changed: () => void;
  /** Drains a node. Resolves when no session uses it any more. */
  readonly leave: (node: NodeId) => Promise<void>;
  /** The primary, and the replication lags in bytes. */
  readonly heard: (leader: NodeId | undefined, lags: ReadonlyMap<NodeId, number>) => void;
  /** Excludes a node from load balancing, or includes it again. */
  readonly exclude: (node: NodeId, isExcluded: boolean) => void;
};

const ASK_MS = 1000;

export class Members {
  readonly #ports: MemberPorts;
  readonly #stop = new AbortController();
  readonly #leaving = new Set<number>();
  /** Why a node is excluded from load balancing. */
  readonly #exclusions = new Map<NodeId, string>();
  #places: Places;
  #orders: MemberOrders | undefined;
  #complaint = "";
  #isPaused = false;
  /** The sources last written to the file. */
  #recorded = "";
  #isUnwritten = false;

  constructor(ports: MemberPorts) {
    this.#ports = ports;
    this.#places = [...ports.named];
    this.#recall();
  }

  /** By node id. */
  get places(): Places {
    return this.#places;
  }

  /** Resolves when at least one server is known. */
  async find(): Promise<void> {
    const { signal } = this.#stop;
    await this.#ask();
    const isKnown = (place: Places[number]) => place !== undefined && place.state !== "gone";
    while (!signal.aborted && !this.#places.some(isKnown)) {
      await pause(ASK_MS, signal);
      await this.#ask();
    }
  }

  /** Polls until `stop`. */
  follow(orders: MemberOrders): void {
    this.#orders = orders;
    for (const node of this.#exclusions.keys()) orders.exclude(node, true);
    void this.#goOn();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
  }

  async #goOn(): Promise<void> {
    const { signal } = this.#stop;
    while (!signal.aborted) {
      await pause(ASK_MS, signal);
      await this.#ask();
    }
  }

  async #ask(): Promise<void> {
    const { source, log } = this.#ports;
    const { signal } = this.#stop;
    if (signal.aborted) return;
    try {
      const told = await unlessAborted(source(signal), signal);
      if (told.members.length === 0) throw new Error("it names no server");
      if (this.#complaint !== "") log.write("LOG", "the source of the cluster answers again");
      this.#complaint = "";
      if (signal.aborted) return;
      this.#take(told);
      if (this.#isUnwritten || this.#recorded !== this.#ports.sources().join()) this.#record();
    } catch (error) {
      if (signal.aborted) return;
      const detail = error instanceof Error ? error.message : String(error);
      if (detail === this.#complaint) return;
      this.#complaint = detail;
      const isKnown = this.#places.some((place) => place !== undefined);
      const message = `the source of the cluster does not answer: ${isKnown ? "the servers known so far are used" : "clients wait until it does"}`;
      log.write("WARNING", message, { detail });
    }
  }

  #take({ members, leader, lags, exclusions, isPaused = false }: Told): void {
    const { clock, log } = this.#ports;
    // While Patroni is paused for maintenance, missing servers are still used.
    const all = isPaused ? withPresent(this.#places, members) : members;
    this.#use(placesAfter(this.#places, all, clock()));
    if (isPaused !== this.#isPaused) {
      this.#isPaused = isPaused;
      log.write(
        "LOG",
        `Patroni's maintenance mode is ${isPaused ? "on: it promotes nobody" : "off"}`,
      );
    }
    const idOf = (name: string) => this.#places.findIndex((place) => place?.name === name);
    for (const { name } of members) this.#setExclusion(nodeId(idOf(name)), exclusions?.get(name));
    const chief = leader === undefined ? -1 : idOf(leader);
    const behind = [...(lags ?? [])].map(([name, lag]) => [nodeId(idOf(name)), lag] as const);
    this.#orders?.heard(chief < 0 ? undefined : nodeId(chief), new Map(behind));
  }

  #setExclusion(node: NodeId, reason: string | undefined): void {
    // Also when unchanged, because a new address resets the node's state.
    this.#orders?.exclude(node, reason !== undefined);
    if (reason === this.#exclusions.get(node)) return;
    if (reason === undefined) this.#exclusions.delete(node);
    else this.#exclusions.set(node, reason);
    const change = reason === undefined ? "included in" : "excluded from";
    this.#ports.log.write("LOG", `node ${node} is ${change} load balancing`, { detail: reason });
  }

  #use(told: Places): void {
    const before = this.#places;
    // Before startup there are no sessions to drain.
    const isServing = this.#orders !== undefined;
    const places = isServing ? told : withoutAllLeft(told);
    this.#places = places;
    if (!isSameUse(before, places)) {
      this.#record();
      this.#tell(before);
      this.#orders?.changed();
    }
    const { leave } = this.#orders ?? {};
    for (const [id, place] of places.entries()) {
      if (leave === undefined || place?.state !== "leaving" || this.#leaving.has(id)) continue;
      void this.#drain(id, leave);
    }
  }

  #tell(before: Places): void {
    for (const [id, place] of this.#places.entries()) {
      const { name, host, port, state } = place ?? {};
      const old = before[id];
      const isSame = old?.host === host && old?.port === port && old?.state !== "gone";
      if (state !== "member" || isSame) continue;
      this.#ports.log.write("LOG", `node ${id} is server "${name}" at ${host}:${port}`);
    }
  }

  async #drain(id: number, leave: MemberOrders["leave"]): Promise<void> {
    const { log } = this.#ports;
    this.#leaving.add(id);
    const name = this.#places[id]?.name;
    log.write("LOG", `server "${name}" has left the cluster: node ${id} is drained`);
    await leave(nodeId(id));
    this.#leaving.delete(id);
    if (!this.#stop.signal.aborted) this.#use(withoutLeft(this.#places, id));
  }

  // ---------------------------------------------------------------- persistence

  /** Reads the file. Servers in pgpool.conf take precedence. */
  #recall(): void {
    const { store, log } = this.#ports;
    try {
      const content = store.read();
      if (content === undefined) return;
      const { sources, places: known } = parsePlaces(new TextDecoder().decode(content));
      if (!sources.some((each) => this.#ports.sources().includes(each))) {
        const detail = `They were told of by ${sources.join(", ")}.`;
        log.write("LOG", `the servers in ${store.path} are not used`, { detail });
        return;
      }
      const named = this.#places;
      const isNamed = (place: Places[number]) =>
        named.some((each) => each?.host === place?.host && each?.port === place?.port);
      const length = Math.max(known.length, named.length);
      this.#places = Array.from(
        { length },
        (_, id) => named[id] ?? (isNamed(known[id]) ? undefined : known[id]),
      );
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      log.write("WARNING", `could not read ${store.path}: servers get new node ids`, { detail });
    }
  }

  #record(): void {
    const { store, log } = this.#ports;
    const sources = this.#ports.sources();
    this.#recorded = sources.join();
    try {
      store.write(formatPlaces({ sources, places: this.#places }));
      this.#isUnwritten = false;
    } catch (error) {
      if (this.#isUnwritten) return;
      this.#isUnwritten = true;
      const detail = error instanceof Error ? error.message : String(error);
      log.write("WARNING", `could not write ${store.path}`, { detail });
    }
  }
}

/** Rejects as soon as `signal` aborts, since a DNS lookup cannot be canceled. */
function unlessAborted<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const giveUp = () => reject(signal.reason);
    signal.addEventListener("abort", giveUp, { once: true });
    void work.then(resolve, reject).finally(() => signal.removeEventListener("abort", giveUp));
  });
}
