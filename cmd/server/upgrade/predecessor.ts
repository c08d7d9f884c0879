/**
 * `pgpool upgrade` in the new process: the connection to the old process. That one accepts clients
 * until this one has started, and then serves them until they disconnect.
 */

import { closeSync, rmSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, hasPrimary, type NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  movedDatabases,
  type ServerAddresses,
  serverAddresses,
} from "../../../core/config/server_move.ts";
import type { StatementBlock } from "../../../core/reports/console/statement_blocks.ts";
import type { ControlPlane } from "../../../proxy/failover/control_plane.ts";
import { CANCEL_TIMEOUT_MS, type CancelKey } from "../../../proxy/server/cancel_keys.ts";
import type { InheritedSockets, SharedSocket } from "../../../proxy/transport/conn.ts";
import { summaryOf, viewOf } from "../../../watchdog/election/requests.ts";
import type { WatchdogHandover } from "../../../watchdog/host/host_side.ts";
import {
  type Change,
  type Channel,
  cancelCommand,
  type InheritedState,
  type InvalidMessage,
  inheritanceVariable,
  openChannel,
  parseInheritedState,
  type UpgradeCommand,
  type UpgradeMessage,
} from "./handover.ts";

/** Whether `pgpool upgrade` has started this process. */
export const isSuccessor = (env: NodeJS.ProcessEnv = process.env): boolean =>
  env[inheritanceVariable] !== undefined;

/** The old process must read the cause of a failure before it notices this one's exit. */
const FAILURE_DELIVERY_MS = 200;

/** A hung process reads the blocks when it continues. */
const BLOCKS_TIMEOUT_MS = 2000;

let connection: Promise<Predecessor | undefined> | undefined;

/** Undefined when this process was not started by `pgpool upgrade`. */
export function findPredecessor(): Promise<Predecessor | undefined> {
  connection ??= Predecessor.connect();
  return connection;
}

export class Predecessor {
  /** The listening sockets of the old process. */
  readonly sockets: InheritedSockets;
  /** The databases that an operator has disabled there. */
  readonly disabled: readonly string[];
  /** The statements that were blocked there. */
  readonly blocks: readonly StatementBlock[];
  onChange: ((change: Change) => void) | undefined;
  /** Undefined after the old process exits. */
  #channel: Channel | undefined;
  readonly #accept: () => void;
  readonly #exited = Promise.withResolvers<void>();
  readonly #nodeResponse = Promise.withResolvers<UpgradeMessage>();
  /** The addresses that the old process is known to use. */
  #addresses: ServerAddresses | undefined;
  #usesOtherServers = false;
  /** The databases with a new address, and whether their clients there have been disconnected. */
  readonly #moved = new Map<string, boolean>();
  /** Commands with a pending response, by id. */
  readonly #pending = new Map<number, (isComplete: boolean) => void>();
  #log: Log | undefined;
  #lastId = 0;
  #hadPrimary = false;
  #onLost: ((nodes: readonly NodeId[]) => void) | undefined;

  /** Whether the old process may still serve clients. */
  get isRunning(): boolean {
    return this.#channel !== undefined;
  }

  get exited(): Promise<void> {
    return this.#exited.promise;
  }

  private constructor({ sockets, disabled, blocks, addresses }: InheritedState) {
    this.#addresses = addresses;
    this.disabled = disabled;
    this.blocks = blocks;
    const unclaimed = new Map(sockets.map(({ name, descriptor }) => [name, descriptor]));
    const { promise: mayAccept, resolve } = Promise.withResolvers<void>();
    let areTheirs = true;
    this.#accept = () => {
      areTheirs = false;
      for (const [name, descriptor] of unclaimed) closeUnused({ name, descriptor });
      unclaimed.clear();
      resolve();
    };
    this.sockets = {
      mayAccept,
      get areShared() {
        return areTheirs;
      },
      has: (name) => unclaimed.has(name),
      onPort: (port) =>
        [...unclaimed].flatMap(([name, descriptor]) =>
          name.endsWith(`:${port}`) ? descriptor : [],
        ),
      take(name) {
        const descriptor = unclaimed.get(name);
        unclaimed.delete(name);
        return descriptor;
      },
    };
  }

  static async connect(env: NodeJS.ProcessEnv = process.env): Promise<Predecessor | undefined> {
    const text = env[inheritanceVariable];
    if (text === undefined) return undefined;
    delete env[inheritanceVariable]; // the server's commands must not inherit it
    const inheritance = parseInheritedState(text);
    const old = new Predecessor(inheritance);
    old.#channel = await openChannel(inheritance.channel, {
      onMessage: (message) => old.#onMessage(message),
      onInvalid: (message) => old.#onInvalid(message),
      onClose: () => old.#onExit(),
    });
    return old;
  }

  #onMessage(message: UpgradeMessage): void {
    if (message.kind === "node" || message.kind === "node_stays")
      this.#nodeResponse.resolve(message);
    else if (message.kind === "done") this.#pending.get(message.id)?.(message.isComplete);
    else if (message.kind === "redefined" || message.kind === "kept") this.onChange?.(message);
    else if (message.kind === "lost") this.#onLost?.(message.nodes);
  }

  /** Before the handover this fails the upgrade, and the old process continues. */
  #onInvalid({ why, id }: InvalidMessage): void {
    this.#log?.write("WARNING", why);
    this.#nodeResponse.resolve({ kind: "node_stays", why });
    if (id !== undefined) this.#pending.get(id)?.(false);
  }

  /** The channel opens before the log does. */
  useLog(log: Log): void {
    this.#log = log;
  }

  #onExit(): void {
    this.#channel = undefined;
    for (const resolve of this.#pending.values()) resolve(true);
    this.#exited.resolve();
  }

  send(message: UpgradeMessage): void {
    this.#channel?.send(message);
  }

  /**
   * Resolves to whether the old process completed the command. Aborting `signal` releases the
   * command and ends the wait.
   */
  async command(command: UpgradeCommand, signal: AbortSignal): Promise<boolean> {
    if (!this.isRunning) return true;
    const id = ++this.#lastId;
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const release = () => {
      this.send({ kind: "release", id });
      resolve(false);
    };
    this.#pending.set(id, resolve);
    this.send({ ...command, id });
    if (signal.aborted) release();
    else signal.addEventListener("abort", release, { once: true });
    return await promise.finally(() => this.#pending.delete(id));
  }

  /** Applies the blocks to the old process's clients. */
  async setBlocks(blocks: readonly StatementBlock[]): Promise<void> {
    await this.command({ kind: "blocks", blocks }, AbortSignal.timeout(BLOCKS_TIMEOUT_MS));
  }

  /**
   * Takes over the old process's watchdog membership, if any.
   *
   * @throws PgpoolError if the old process rejects the handover
   */
  async takeNode(): Promise<WatchdogHandover | undefined> {
    this.send({ kind: "node_wanted" });
    const message = await Promise.race([this.#nodeResponse.promise, this.exited]);
    if (message?.kind === "node_stays") throw new PgpoolError(message.why);
    if (message?.kind !== "node") return undefined;
    this.#hadPrimary = message.hasPrimary;
    return message.node;
  }

  /**
   * Without a watchdog: the old process begins no failover from now on, and no longer writes pgpool_status.
   *
   * @throws PgpoolError when this process cannot take over now
   */
  async takeControl({ backend_clustering_mode: mode, use_watchdog }: Config): Promise<void> {
    if (this.#addresses === undefined) throw new PgpoolError(unsupportedRelease);
    if (mode === "snapshot_isolation") throw new PgpoolError(needsOneProcess);
    if (use_watchdog) return;
    // Nothing would release the virtual IP of a membership that was handed over.
    if ((await this.takeNode()) !== undefined) throw new PgpoolError(needsWatchdog);
  }

  /**
   * Only a process that has seen the primary can fail it over.
   *
   * @throws PgpoolError if the old process has a primary but the initial search found none
   */
  requirePrimary(cluster: Pick<ControlPlane, "state" | "stop">): void {
    const { state } = cluster;
    if (!this.isRunning || !this.#hadPrimary || !hasPrimary(state) || state.primary !== undefined)
      return;
    cluster.stop();
    throw new PgpoolError("the new process could not find the primary");
  }

  /** Finds out whether the old process uses other servers than this one will. */
  compareServers(config: Config): void {
    const addresses = serverAddresses(config);
    const moved = movedDatabases(this.#addresses ?? {}, addresses);
    if (moved === "all") this.#usesOtherServers = true;
    else for (const name of moved) this.#moved.getOrInsert(name, false);
    this.#addresses = { ...addresses, ...this.#addresses };
  }

  /** Passes on a reload. The old process may reject the files, so it cannot follow a new address. */
  reload(config: Config): void {
    this.compareServers(config);
    this.#reloadOrDisconnect();
  }

  #reloadOrDisconnect(): void {
    if (this.#usesOtherServers) {
      this.disconnectClients();
      return;
    }
    for (const [name, isDisconnected] of this.#moved)
      if (!isDisconnected) this.#disconnectDatabase(name);
    this.send({ kind: "reload" });
  }

  #disconnectDatabase(database: string): void {
    if (!this.isRunning) return;
    this.#moved.set(database, true);
    const message = `disconnecting any clients of database "${database}" from the old process`;
    this.#log?.write("LOG", message, { detail: "The database has a new address." });
    // KILL also pauses the database, so a login that is in progress must be rejected.
    for (const action of ["disable", "kill"] as const)
      this.send({ kind: "act", action, database, id: ++this.#lastId });
  }

  /** Stops the old process, so that two primaries never take writes. */
  disconnectClients(): void {
    if (!this.isRunning) return;
    this.#log?.write(
      "WARNING",
      "disconnecting the clients of the old process, which uses other servers",
    );
    this.send({ kind: "stop", mode: "fast" });
  }

  /** From now on this process accepts clients, and the old one does not. */
  takeOver(): void {
    this.#accept();
    this.send({ kind: "started" });
    this.#reloadOrDisconnect(); // the configuration may have additional servers
  }

  /** Startup failed, so the old process continues. */
  async reportFailure(error: unknown): Promise<void> {
    const message = error instanceof Error ? error.message : String(error);
    const detail = error instanceof PgpoolError ? error.detail : undefined;
    this.send({ kind: "failed", why: detail === undefined ? message : `${message}: ${detail}` });
    await delay(FAILURE_DELIVERY_MS);
  }

  /**
   * Sends the backend status to the old process, now and on each change while this one has failover
   * control. Detaches nodes that the old process reports as lost.
   */
  shareStatus(
    cluster: Pick<ControlPlane, "state" | "subscribe" | "disagreed">,
    decisions: { readonly hasControl: boolean },
  ): void {
    const why = "writes through the old process would not invalidate it";
    this.#onLost = (nodes) => {
      for (const node of nodes) void cluster.disagreed([node], why);
    };
    let sent = "";
    const send = (state: ClusterState) => {
      const kind = statusKind(state);
      const summary = `${kind} ${summaryOf(state)}`;
      if (!decisions.hasControl || kind === undefined || summary === sent) return;
      sent = summary;
      // Without a primary the old process would send writes to a standby.
      if (state.quarantinedPrimary !== undefined) return;
      this.send({ kind, status: viewOf(state, true).status });
    };
    send(cluster.state);
    cluster.subscribe(send);
  }

  /**
   * Passes on a cancel request, and resolves to whether the old process has the client. The sender must wait for that, or
   * the request could hit its next statement.
   */
  async cancel(key: CancelKey): Promise<boolean> {
    if (!this.isRunning) return false;
    return await this.command(cancelCommand(key), AbortSignal.timeout(CANCEL_TIMEOUT_MS));
  }
}

/**
 * The message kind, or undefined if it can wait for the transition to end. Writes to a detached
 * node must stop at once, since failover_command may promote another node long before it exits.
 */
function statusKind(state: ClusterState): "servers" | "primary_lost" | undefined {
  if (state.ongoing === undefined || !hasPrimary(state)) return "servers";
  return state.lostPrimary === undefined ? undefined : "primary_lost";
}

const unsupportedRelease =
  "online upgrade requires a running pgpool of version 0.7.0 or later: restart pgpool, or upgrade to 0.7.0 first";
const needsWatchdog = "an online upgrade cannot turn off use_watchdog: restart pgpool";
const needsOneProcess =
  "snapshot isolation holds only among the clients of one process: restart pgpool";

/** The new configuration omits this address. Clients would hang if the socket stayed open. */
function closeUnused({ name, descriptor }: SharedSocket): void {
  closeSync(descriptor);
  if (name.includes("/")) rmSync(name, { force: true });
}
