/**
 * The control plane of the cluster in use. When a reload moves the cluster, a new one replaces it, so
 * that no record, pending probe or failover of the old servers can affect the new ones.
 */

import { ConfigError } from "../../core/base/errors.ts";
import { type ClusterState, hasPrimary, type NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { ClusterControl } from "../../core/failover/transitions/control.ts";
import { reasonOf } from "../server/connection.ts";
import type { EngineControl } from "../server/engine_control.ts";
import type { MonitorConnections } from "../server/monitor_connections.ts";
import { ControlPlane, type ControlPlaneOptions } from "./control_plane.ts";
import type { Subscriber } from "./controller.ts";
import type { LockMonitor } from "./health/lock_monitor.ts";
import { discardRecord, unrecordReplacedStandbys } from "./synchronous/replaced_servers.ts";

type Method = {
  [Name in keyof ControlPlane]: ControlPlane[Name] extends (...args: never[]) => unknown
    ? Name
    : never;
}[keyof ControlPlane];

export class CurrentControlPlane implements ClusterControl, EngineControl {
  readonly #options: ControlPlaneOptions;
  readonly #subscribers: Subscriber[] = [];
  #current: ControlPlane;
  #isStarted = false;

  constructor(options: ControlPlaneOptions) {
    this.#options = options;
    this.#current = this.#create();
  }

  get state(): ClusterState {
    return this.#current.state;
  }

  get isFailingOver(): boolean {
    return this.#current.isFailingOver;
  }

  readonly locks: Pick<LockMonitor, "check" | "tick"> = {
    check: () => this.#current.locks.check(),
    tick: (newestSlowMs) => this.#current.locks.tick(newestSlowMs),
  };

  readonly monitorConnections: Pick<MonitorConnections, "query"> = {
    query: (node, limit, run) => this.#current.monitorConnections.query(node, limit, run),
  };

  readonly loadStatus = this.#delegate("loadStatus");

  readonly finishSwitchover = this.#delegate("finishSwitchover");
  readonly observe = this.#delegate("observe");
  readonly stop = this.#delegate("stop");
  readonly reconfigured = this.#delegate("reconfigured");
  readonly removeNode = this.#delegate("removeNode");
  readonly onTopology = this.#delegate("onTopology");
  readonly excludeFromLoadBalancing = this.#delegate("excludeFromLoadBalancing");
  readonly setMayHaveDiverged = this.#delegate("setMayHaveDiverged");
  readonly healthOf = this.#delegate("healthOf");
  readonly readsAllStats = this.#delegate("readsAllStats");
  readonly connected = this.#delegate("connected");
  readonly checkPrimary = this.#delegate("checkPrimary");
  readonly reached = this.#delegate("reached");
  readonly compareSettings = this.#delegate("compareSettings");
  readonly suspect = this.#delegate("suspect");
  readonly disagreed = this.#delegate("disagreed");
  readonly lost = this.#delegate("lost");
  readonly execute = this.#delegate("execute");
  readonly revote = this.#delegate("revote");
  readonly detachNode = this.#delegate("detachNode");
  readonly attachNode = this.#delegate("attachNode");
  readonly promoteNode = this.#delegate("promoteNode");
  readonly lockTransitions = this.#delegate("lockTransitions");

  start(): Promise<void> {
    this.#isStarted = true;
    return this.#current.start();
  }

  /** Called with every subsequent snapshot, also after a move. */
  subscribe(subscriber: Subscriber): void {
    this.#subscribers.push(subscriber);
  }

  /**
   * Starts over with the servers of the new configuration, all attached. `moveClients` gets their
   * state first, since the probes use the addresses and TLS settings of the clients' engine.
   */
  move(writer: NodeId, moveClients: (state: ClusterState) => void): void {
    this.#current.retire();
    const next = this.#create();
    next.loadStatus(true);
    next.verifyStandbys(writer);
    const primary = hasPrimary(next.state) ? writer : undefined;
    const state = { ...next.state, primary };
    this.#current = next;
    moveClients(state);
    for (const subscriber of this.#subscribers) subscriber(state, "a reload moved the cluster");
    next.setPrimary(primary);
    if (this.#isStarted) void next.start().then(() => next.checkNow());
    if (!this.#writesRecord) return;
    const { synchronousStore, log } = this.#options;
    discardRecord(synchronousStore).catch((error: unknown) =>
      log.write("WARNING", "could not discard the synchronous record", { detail: reasonOf(error) }),
    );
  }

  /** Precedes a reload that does not move the cluster. @throws ConfigError if it must not be applied */
  async prepareReload(next: Config): Promise<void> {
    const { deps, synchronousStore } = this.#options;
    if (!this.#writesRecord || next.cluster_source !== "static") return;
    await unrecordReplacedStandbys(synchronousStore, deps.config(), next).catch(
      (error: unknown) => {
        const message = "could not remove a replaced standby from the synchronous record";
        throw new ConfigError(message, { detail: reasonOf(error) });
      },
    );
  }

  get #writesRecord(): boolean {
    const { deps, peers } = this.#options;
    return deps.config().synchronous_mode !== "off" && peers?.isLeader !== false;
  }

  #create(): ControlPlane {
    const plane = new ControlPlane(this.#options);
    plane.subscribe((state, cause) => {
      if (plane !== this.#current) return;
      for (const subscriber of this.#subscribers) subscriber(state, cause);
    });
    return plane;
  }

  #delegate<Name extends Method>(name: Name): ControlPlane[Name] {
    const call = (...args: unknown[]) => Reflect.apply(this.#current[name], this.#current, args);
    return call as ControlPlane[Name];
  }
}
