/**
 * The host-local part of the watchdog, with or without etcd: the delegate IP, IPC requests and
 * callbacks into this pgpool.
 */

import type { Log } from "../../core/base/ports.ts";
import type { RecordStore } from "../../core/failover/synchronous/record_store.ts";
import type { HandoverState } from "../election/handover.ts";
import type { BackendView, HostEffect, Notice, WatchdogResponse } from "../election/node.ts";
import type { ApplyStatus } from "../election/observation.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import type { QuorumStatus } from "../protocol/states.ts";
import { DelegateIp, type EscalationSettings } from "./delegate_ip.ts";
import { IpcServer } from "./ipc_server.ts";

/** The functions of this pgpool that the watchdog calls. They must not throw. */
export interface LocalPgpool {
  notify(notice: Notice): void;
  /** Executes a failover that the cluster approved. */
  failover(decided: Extract<HostEffect, { readonly kind: "failover" }>): void;
  /** The leader has executed or refused a forwarded admin command. */
  commandResult(request: string, refusal: string | undefined): void;
  stopPgpool(mode: "smart" | "fast" | "immediate"): void;
  reload(): void;
  rotateLog(): void;
  enterRecovery(): void;
  leaveRecovery(): void;
  clientCount(): number;
  /** This node has become the leader with a quorum. */
  escalated(): void;
  /** This node can no longer be a cluster member, so pgpool must exit. */
  onFatal(why: string): void;
}

export type HostSideOptions = {
  readonly escalation: () => EscalationSettings;
  readonly ipcPath: string;
  readonly pgpool: LocalPgpool;
  readonly log: Log;
  /** Nonzero IPC key for programs that this process starts. */
  readonly sharedKey: number;
  readonly authKey: () => string;
};

type HostCallbacks = {
  /** Forwards a request. The response reaches `applyEffect`, tagged with `client`. */
  readonly request: (client: number, command: IpcCommand) => void;
  readonly clientGone: (client: number) => void;
  /** Reports the client count. */
  readonly countClients: (count: number) => void;
};

/** The common interface of the native and etcd-backed watchdogs. */
export interface ClusterService {
  /** Resolves when this node takes part in the cluster. Rejects with the system's error. */
  start(): Promise<void>;
  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  waitUntilJoined(): Promise<"joined" | "over">;
  readonly isConfirmedLeader: boolean;
  /** When this node became the leader; undefined when it is not. */
  readonly leaderSince: number | undefined;
  readonly view: ClusterView;
  /** Holds the record of `synchronous_mode`. */
  readonly synchronousStore: RecordStore;
  /** Sends a request as an IPC client would. */
  request(command: IpcCommand): Promise<WatchdogResponse>;
  /** Acquires or releases the follow_primary_command lock. Resolves to whether it was granted. */
  followLock(wanted: boolean): Promise<boolean>;
  updateBackends(view: BackendView): void;
  /** Leaves the cluster and releases the delegate IP. */
  stop(): Promise<void>;
  /**
   * Forwards the leader's status, even after `stop`. Resolves when `signal` aborts. Never rejects.
   */
  observe(adopt: ApplyStatus, signal: AbortSignal): Promise<void>;

  /** Why a handover is not possible now; undefined if it is. */
  readonly handoverBlocker: string | undefined;
  /** Stops handling events and returns the state for the new process. */
  handOver(): WatchdogHandover;
  /**
   * Resumes a node handed over by another process, and resolves once it is active. Rejects with a
   * system error, or ConfigError if the node's identity changed.
   */
  resume(moved: WatchdogHandover): Promise<void>;
  /** Resumes here after the new process failed to start. Rejects with a system error. */
  cancelHandover(): Promise<void>;
  /** Returns the node and the delegate IP to the old process. `notify` signals it to resume. */
  handBack(notify: () => void): Promise<void>;
}

/** Handover state of either watchdog implementation. */
export type WatchdogHandover = HandoverState<{ readonly backends: BackendView }>;

export type ClusterView = {
  /** The quorum of the cluster according to the leader. */
  readonly quorum: QuorumStatus;
  /** The backends in quarantine, which only this pgpool does not use. */
  readonly quarantined: readonly number[];
  /** Whether another pgpool is running follow_primary_command. */
  readonly isFollowing: boolean;
  /** A node that may have admitted clients during the local online recovery. */
  readonly unquiescedNode: string | undefined;
  /** After this leader has detached the primary: the names of the nodes that may still use it. */
  readonly unconfirmed: readonly string[];
};

export class HostSide {
  readonly delegateIp: DelegateIp;
  readonly ipc: IpcServer;
  readonly #options: HostSideOptions;
  readonly #callbacks: HostCallbacks;
  readonly #pendingResponses = new Map<number, (answer: WatchdogResponse) => void>();
  #clients = 0;
  #joined: (outcome: "joined" | "over") => void = () => {};
  readonly #joinResult: Promise<"joined" | "over">;

  constructor(options: HostSideOptions, callbacks: HostCallbacks) {
    this.#options = options;
    this.#callbacks = callbacks;
    this.delegateIp = new DelegateIp(options.escalation, options.log);
    this.ipc = new IpcServer({
      path: options.ipcPath,
      keys: () => ({ sharedKey: options.sharedKey, authKey: options.authKey() }),
      request: (command, answer) => this.#request(command, answer),
    });
    this.#joinResult = new Promise((resolve) => {
      this.#joined = resolve;
    });
  }

  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  async waitUntilJoined(): Promise<"joined" | "over"> {
    return await this.#joinResult;
  }

  joined(outcome: "joined" | "over"): void {
    this.#joined(outcome);
  }

  readonly releaseNow = (): void => this.delegateIp.releaseNow();

  // ---------------------------------------------------------------- requests

  newClient(answer: (answer: WatchdogResponse) => void): number {
    const client = ++this.#clients;
    this.#pendingResponses.set(client, answer);
    return client;
  }

  /** Sends a request as an IPC client would. */
  async request(command: IpcCommand): Promise<WatchdogResponse> {
    const { promise, resolve } = Promise.withResolvers<WatchdogResponse>();
    this.#request(command, resolve);
    return await promise;
  }

  #request(command: IpcCommand, answer: (answer: WatchdogResponse) => void): () => void {
    const client = this.newClient(answer);
    this.#callbacks.request(client, command);
    return () => {
      if (this.#pendingResponses.delete(client)) this.#callbacks.clientGone(client);
    };
  }

  answer(client: number, answer: WatchdogResponse): void {
    const waiting = this.#pendingResponses.get(client);
    this.#pendingResponses.delete(client);
    waiting?.(answer);
  }

  respondToAll(answer: WatchdogResponse): void {
    for (const client of this.#pendingResponses.keys()) this.answer(client, answer);
  }

  countClients(): void {
    this.#callbacks.countClients(this.#options.pgpool.clientCount());
  }

  // ---------------------------------------------------------------- effects

  applyEffect(effect: HostEffect): void {
    const { pgpool, log } = this.#options;
    switch (effect.kind) {
      case "escalate":
        pgpool.escalated();
        this.delegateIp.escalate();
        return;
      case "de_escalate":
        this.delegateIp.deEscalate();
        return;
      case "restore_delegate_ip":
        this.delegateIp.restore();
        return;
      case "notify":
        if (effect.notice === "state_changed") this.#joined("joined");
        pgpool.notify(effect.notice);
        return;
      case "failover":
        pgpool.failover(effect);
        return;
      case "command_result":
        pgpool.commandResult(effect.request, effect.refusal);
        return;
      case "answer":
        this.answer(effect.client, effect.answer);
        return;
      case "stop_pgpool":
        pgpool.stopPgpool(effect.mode);
        return;
      case "reload":
        pgpool.reload();
        return;
      case "rotate_log":
        pgpool.rotateLog();
        return;
      case "enter_recovery":
        pgpool.enterRecovery();
        this.countClients();
        return;
      case "leave_recovery":
        pgpool.leaveRecovery();
        return;
      case "log":
        log.write(effect.severity, effect.message, { detail: effect.detail });
        return;
      case "fatal":
        this.#joined("over");
        pgpool.onFatal(effect.why);
    }
  }
}
