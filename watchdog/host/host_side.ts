/**
 * The part of a watchdog that concerns its own host, with or without etcd: the delegate IP, requests of
 * local programs, and calls to this pgpool.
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
  /** Carries out a failover on which the cluster has decided. */
  failover(decided: Extract<HostEffect, { readonly kind: "failover" }>): void;
  stopPgpool(mode: "smart" | "fast" | "immediate"): void;
  reload(): void;
  rotateLog(): void;
  enterRecovery(): void;
  leaveRecovery(): void;
  clientCount(): number;
  /** This node has become the leader with a quorum. */
  escalated(): void;
  /** This node cannot be a member of the cluster any more, so pgpool must end. */
  giveUp(why: string): void;
}

export type HostSideOptions = {
  readonly escalation: () => EscalationSettings;
  readonly ipcPath: string;
  readonly pgpool: LocalPgpool;
  readonly log: Log;
  /** The key for local programs that this process starts. It is not 0. */
  readonly sharedKey: number;
  readonly authKey: () => string;
};

type Asking = {
  /** Passes a request on. `act` gets the answer with the number `client`. */
  readonly ask: (client: number, command: IpcCommand) => void;
  readonly clientGone: (client: number) => void;
  /** Passes the number of clients on. */
  readonly countClients: (count: number) => void;
};

/** The watchdog cluster for its members, with or without etcd. */
export interface ClusterService {
  /** Resolves when this node takes part in the cluster. Rejects with the system's error. */
  start(): Promise<void>;
  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  untilJoined(): Promise<"joined" | "over">;
  readonly isTrueLeader: boolean;
  /** When this node became the leader; undefined when it is not. */
  readonly leaderSince: number | undefined;
  readonly view: ClusterView;
  /** Sends a request as a local program does, and resolves to the answer. */
  ask(command: IpcCommand): Promise<Answer>;
  /** Takes or releases the lock for follow_primary_command. Resolves to whether it was free. */
  followLock(wanted: boolean): Promise<boolean>;
  showBackends(view: BackendView): void;
  /** Leaves the cluster, and gives up the delegate IP. */
  stop(): Promise<void>;
  /** Passes the leader's status on until `signal` is aborted, also after `stop`. Resolves then, and never rejects. */
  observe(adopt: Adopt, signal: AbortSignal): Promise<void>;

  /** Why another process cannot go on as this node now; undefined when it can. */
  readonly reasonToStay: string | undefined;
  /** Another process goes on as this node, which hears nothing any more. */
  handOver(): MovedPlace;
  /**
   * Goes on as the node that another process has handed over. Resolves when it takes part; rejects with the
   * system's error, or ConfigError when the configuration is that of another node.
   */
  goOn(moved: MovedPlace): Promise<void>;
  /** The other process did not come to serve. Rejects with the system's error. */
  takeBack(): Promise<void>;
  /** Leaves the node, and the delegate IP, to the process that it came from: `tell` has that take it back. */
  giveBack(tell: () => void): Promise<void>;
}

/** A node that is handed over, as its own kind of cluster knows it. */
export type MovedPlace = Moved<{ readonly backends: BackendView }>;

export type ClusterView = {
  /** The quorum of the cluster according to the leader. */
  readonly quorum: QuorumStatus;
  /** The backends in quarantine, which only this pgpool does not use. */
  readonly quarantined: readonly number[];
  /** Whether another pgpool is running follow_primary_command. */
  readonly isFollowing: boolean;
  /** The name of a node that may have let clients in during this pgpool's recovery of a backend. */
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

  // ---------------------------------------------------------------- questions

  newClient(answer: (answer: Answer) => void): number {
    const client = ++this.#clients;
    this.#answers.set(client, answer);
    return client;
  }

  /** Sends a request as a local program does, and resolves to the answer. */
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
