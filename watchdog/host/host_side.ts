/**
 * The host-local part of the watchdog, with or without etcd: the delegate IP, IPC requests and
 * callbacks into this pgpool.
 */

import type { Log } from "../../core/base/ports.ts";
import type { Moved } from "../election/moving.ts";
import type { Answer, BackendView, HostEffect, Notice } from "../election/node.ts";
import type { Adopt } from "../election/observation.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import type { QuorumStatus } from "../protocol/states.ts";
import { DelegateIp, type EscalationSettings } from "./delegate_ip.ts";
import { IpcServer } from "./ipc_server.ts";

/** The functions of this pgpool that the watchdog calls. They must not throw. */
export interface LocalPgpool {
  notify(notice: Notice): void;
  /** Executes a failover that the cluster approved. */
  failover(decided: Extract<HostEffect, { readonly kind: "failover" }>): void;
  stopPgpool(mode: "smart" | "fast" | "immediate"): void;
  reload(): void;
  rotateLog(): void;
  enterRecovery(): void;
  leaveRecovery(): void;
  clientCount(): number;
  /** This node has become the leader with a quorum. */
  escalated(): void;
  /** This node can no longer be a cluster member, so pgpool must exit. */
  giveUp(why: string): void;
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

type Asking = {
  /** Forwards a request. The response reaches `applyEffect`, tagged with `client`. */
  readonly ask: (client: number, command: IpcCommand) => void;
  readonly clientGone: (client: number) => void;
  /** Reports the client count. */
  readonly countClients: (count: number) => void;
};

/** The common interface of the native and etcd-backed watchdogs. */
export interface ClusterService {
  /** Resolves when this node takes part in the cluster. Rejects with the system's error. */
  start(): Promise<void>;
  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  untilJoined(): Promise<"joined" | "over">;
  readonly isTrueLeader: boolean;
  /** When this node became the leader; undefined when it is not. */
  readonly leaderSince: number | undefined;
  readonly view: ClusterView;
  /** Sends a request as an IPC client would. */
  ask(command: IpcCommand): Promise<Answer>;
  /** Acquires or releases the follow_primary_command lock. Resolves to whether it was granted. */
  followLock(wanted: boolean): Promise<boolean>;
  showBackends(view: BackendView): void;
  /** Leaves the cluster and releases the delegate IP. */
  stop(): Promise<void>;
  /**
   * Forwards the leader's status, even after `stop`. Resolves when `signal` aborts. Never rejects.
   */
  observe(adopt: Adopt, signal: AbortSignal): Promise<void>;

  /** Why a handover is not possible now; undefined if it is. */
  readonly reasonToStay: string | undefined;
  /** Stops handling events and returns the state for the new process. */
  handOver(): MovedPlace;
  /**
   * Resumes a node handed over by another process, and resolves once it is active. Rejects with a
   * system error, or ConfigError if the node's identity changed.
   */
  goOn(moved: MovedPlace): Promise<void>;
  /** Resumes here after the new process failed to start. Rejects with a system error. */
  takeBack(): Promise<void>;
  /** Returns the node and the delegate IP to the old process. `notify` signals it to resume. */
  giveBack(tell: () => void): Promise<void>;
}

/** Handover state of either watchdog implementation. */
export type MovedPlace = Moved<{ readonly backends: BackendView }>;

export type ClusterView = {
  /** The quorum of the cluster according to the leader. */
  readonly quorum: QuorumStatus;
  /** The backends in quarantine, which only this pgpool does not use. */
  readonly quarantined: readonly number[];
  /** Whether another pgpool is running follow_primary_command. */
  readonly isFollowing: boolean;
  /** A node that may have admitted clients during the local online recovery. */
  readonly recoveryDoubt: string | undefined;
  /** After this leader has detached the primary: the names of the nodes that may still use it. */
  readonly uninformed: readonly string[];
};

export class HostSide {
  readonly delegateIp: DelegateIp;
  readonly ipc: IpcServer;
  readonly #options: HostSideOptions;
  readonly #asking: Asking;
  readonly #answers = new Map<number, (answer: Answer) => void>();
  #clients = 0;
  #joined: (outcome: "joined" | "over") => void = () => {};
  readonly #untilJoined: Promise<"joined" | "over">;

  constructor(options: HostSideOptions, asking: Asking) {
    this.#options = options;
    this.#asking = asking;
    this.delegateIp = new DelegateIp(options.escalation, options.log);
    this.ipc = new IpcServer({
      path: options.ipcPath,
      keys: () => ({ sharedKey: options.sharedKey, authKey: options.authKey() }),
      ask: (command, answer) => this.#ask(command, answer),
    });
    this.#untilJoined = new Promise((resolve) => {
      this.#joined = resolve;
    });
  }

  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  async untilJoined(): Promise<"joined" | "over"> {
    return await this.#untilJoined;
  }

  joined(outcome: "joined" | "over"): void {
    this.#joined(outcome);
  }

  readonly releaseNow = (): void => this.delegateIp.releaseNow();

  // ---------------------------------------------------------------- requests

  newClient(answer: (answer: Answer) => void): number {
    const client = ++this.#clients;
    this.#answers.set(client, answer);
    return client;
  }

  /** Sends a request as an IPC client would. */
  async ask(command: IpcCommand): Promise<Answer> {
    const { promise, resolve } = Promise.withResolvers<Answer>();
    this.#ask(command, resolve);
    return await promise;
  }

  #ask(command: IpcCommand, answer: (answer: Answer) => void): () => void {
    const client = this.newClient(answer);
    this.#asking.ask(client, command);
    return () => {
      if (this.#answers.delete(client)) this.#asking.clientGone(client);
    };
  }

  answer(client: number, answer: Answer): void {
    const waiting = this.#answers.get(client);
    this.#answers.delete(client);
    waiting?.(answer);
  }

  answerAll(answer: Answer): void {
    for (const client of this.#answers.keys()) this.answer(client, answer);
  }

  countClients(): void {
    this.#asking.countClients(this.#options.pgpool.clientCount());
  }

  // ---------------------------------------------------------------- effects

  act(effect: HostEffect): void {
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
        pgpool.giveUp(effect.why);
    }
  }
}
