/**
 * Queues transition requests and serially executes the effects that core/cluster/failover.ts
 * yields. All I/O is injected, so the simulation runs the same code.
 */

import type { Log } from "../../core/base/ports.ts";
import {
  type ClusterState,
  hasPrimary,
  isLive,
  mainNode,
  type NodeId,
} from "../../core/base/state.ts";
import type { OrderResult, RequestDetails, Verdict } from "../../core/cluster/control.ts";
import {
  carryOut,
  type FailoverEffect,
  type FailoverFacts,
  type FailoverRules,
  type FollowRun,
  type LostPrimary,
} from "../../core/cluster/failover.ts";
import type { FailoverRequest } from "../../core/cluster/failover_request.ts";
import { REFUSALS } from "../../core/cluster/outcome.ts";
import { isSameRequest, mayUndo, nodesOf, refusalOf } from "../../core/cluster/refusals.ts";
import type { Controller } from "./controller.ts";

export type FailoverPorts = {
  readonly controller: Controller;
  readonly rules: () => FailoverRules & { readonly search_primary_node_timeout: number };
  readonly log: Log;
  readonly pid: number;
  /** Probes the live nodes once for the primary. */
  readonly findPrimary: () => Promise<NodeId | undefined>;
  /** Probes the live nodes once for one that was promoted to replace `lost`. */
  readonly findSuccessor: (lost: NodeId) => Promise<NodeId | undefined>;
  /** Probes a detached node once: true if it is running and not a standby. */
  readonly isBack: (node: NodeId) => Promise<boolean>;
  /** Tries once to promote a successor; undefined when that is not safe or has failed. */
  readonly elect: (lost: LostPrimary) => Promise<NodeId | undefined>;
  /** Runs a configured shell command. Never rejects. */
  readonly run: (text: string) => Promise<void>;
  /** Resolves after that time, or when `signal` is aborted. */
  readonly pause: (ms: number, signal: AbortSignal) => Promise<void>;
  readonly clock: () => number;
  /** Requests the watchdog cluster's decision. Always "proceed" without a watchdog. */
  readonly judge: (request: FailoverRequest, details: RequestDetails) => Promise<Verdict>;
  /** See `WatchdogPeers`. */
  readonly leaderSince: () => number | undefined;
  /** Reports the beginning and the end of follow_primary_command. Never rejects. */
  readonly follow: (begins: boolean) => Promise<void>;
  /** See `WatchdogPeers`. */
  readonly awaitOthers: () => Promise<void>;
};

export type RequestOptions = Partial<RequestDetails> & {
  /** No vote is needed, or there was one already. */
  readonly decided?: boolean;
};

/** Same limit as in Pgpool-II. */
const QUEUE_MAX = 10;
const SEARCH_PAUSE_MS = 1000;
/** Poll faster for this long after a failure, because a promotion is likely. */
const SOON_MS = 15_000;
const SOON_PAUSE_MS = 200;
/** How long a transition waits for the primary. Then it ends without one, so that reads can continue. */
const SEARCH_PATIENCE_MS = 5000;

/** Whether the watchdog cluster decides on the request and the leader executes it. */
const IS_COMMON: { readonly [K in FailoverRequest["kind"]]: boolean } = {
  detach: true,
  attach: true,
  promote: true,
  switchover: true,
  resume: true,
  quarantine: false,
  restore: false,
  adopt: false,
  succeed: false,
  find: false,
};

type Item = {
  readonly request: FailoverRequest;
  /** Identifies the leader term in which the request was accepted. */
  readonly leaderSince: number | undefined;
  readonly done: Promise<OrderResult>;
  readonly settle: (result: OrderResult) => void;
};

export class Failover {
  readonly #ports: FailoverPorts;
  readonly #queue: Item[] = [];
  #working: Promise<void> | undefined;
  #interrupt = new AbortController();
  readonly #stop = new AbortController();
  /** The lost primary, while it has no successor. */
  #lost: LostPrimary | undefined;
  /** An interrupted primary search must be resumed. */
  #unfinished = false;
  /** Start of the current search in milliseconds, if any. */
  #searchingSince: number | undefined;
  #holders = 0;
  #following: Promise<void> | undefined;

  constructor(ports: FailoverPorts) {
    this.#ports = ports;
  }

  /** Whether follow_primary_command is running. The primary cannot change meanwhile. */
  get following(): boolean {
    return this.#following !== undefined;
  }

  get busy(): boolean {
    return this.#working !== undefined || this.#queue.length > 0;
  }

  /** Includes the search for a lost primary's successor, and follow_primary_command. */
  get isUnderWay(): boolean {
    const isSearching = this.#lost !== undefined && this.busy;
    const { ongoing } = this.#ports.controller.state;
    return ongoing !== undefined || this.#queue.length > 0 || isSearching || this.following;
  }

  /** Resolves once the request is executed or refused. Never rejects. */
  async request(request: FailoverRequest, options: RequestOptions = {}): Promise<OrderResult> {
    const refusal = this.refusalOf(request);
    if (refusal !== undefined) return refused(refusal);
    const agreed = options.decided === true ? request : await this.#agreed(request, options);
    if ("done" in agreed) return agreed.done;
    const asked = agreed;
    // The vote took time, and other sessions may have sent the same request.
    const again = this.refusalOf(asked);
    if (again !== undefined) return refused(again);
    const isSame = (item: Item) => isSameRequest(item.request, asked) && this.#isValid(item);
    const last = this.#queue.findLast((item) => isSame(item) || mayUndo(item.request, asked));
    if (last !== undefined && isSame(last)) return await last.done;
    if (this.#queue.length >= QUEUE_MAX) return refused("too many failover requests are waiting");
    return await this.#push(asked);
  }

  /**
   * Searches for the primary at startup. Resolves after the first round and continues in the
   * background.
   */
  async search(): Promise<void> {
    if (!hasPrimary(this.#ports.controller.state)) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#searched = resolve;
    void this.#work(() => this.#findAlone()).then(resolve);
    await promise;
    this.#searched = () => {};
  }
  #searched: () => void = () => {};

  async #findAlone(): Promise<void> {
    await this.#perform({ kind: "find", lost: this.#lost?.node });
  }

  /** See `ClusterControl.lockTransitions`. */
  async hold(): Promise<{ attach(node: NodeId): Promise<OrderResult>; release(): void }> {
    this.#holders++;
    this.#interrupt.abort();
    while (this.#working !== undefined) await this.#working;
    let held = true;
    return {
      attach: async (node) => {
        const request = { kind: "attach", node } as const;
        const refusal = this.refusalOf(request);
        if (refusal !== undefined) return refused(refusal);
        const agreed = await this.#agreed(request, { confirmed: true });
        return "done" in agreed ? agreed.done : await this.#perform(agreed);
      },
      release: () => {
        if (!held) return;
        held = false;
        this.#holders--;
        this.#kick();
      },
    };
  }

  /**
   * After this, only status syncs from the watchdog leader are applied, since the remaining clients
   * need them.
   */
  stop(): void {
    this.#stop.abort(new Error("stopping"));
    this.#interrupt.abort();
    for (const item of this.#queue.splice(0)) {
      if (item.request.kind === "adopt") this.#queue.push(item);
      else item.settle(refused(STOPPING));
    }
  }

  /** Logs and returns the reason to refuse the request, if any. */
  refusalOf(request: FailoverRequest): string | undefined {
    if (this.#stop.signal.aborted && request.kind !== "adopt") return STOPPING;
    const { controller, rules, log, pid } = this.#ports;
    const refusal = refusalOf(request, controller.state, rules(), pid);
    if (refusal !== undefined) log.write("LOG", refusal);
    return refusal;
  }

  async #agreed(
    request: FailoverRequest,
    options: RequestOptions,
  ): Promise<FailoverRequest | { readonly done: OrderResult }> {
    if (!IS_COMMON[request.kind]) return request;
    const { confirmed = false, switchover = false, again = false } = options;
    const { gracefully = false, isAwaited = false } = options;
    const details = { confirmed, switchover, again, gracefully, isAwaited };
    const verdict = await this.#ports.judge(request, details);
    switch (verdict) {
      case "proceed":
        return request;
      case "quarantine":
        // After a repeated vote the node is already in quarantine.
        if (request.kind === "detach" && !again) return { ...request, kind: "quarantine" };
        return { done: refused(NOT_AGREED) };
      case "done_elsewhere":
        return { done: { kind: "done" } };
      case "open":
        return { done: refused("the other pgpool nodes have not voted yet") };
      case "cancelled":
        return { done: refused(NOT_AGREED) };
    }
  }

  #push(request: FailoverRequest): Promise<OrderResult> {
    if (request.kind !== "adopt" && request.kind !== "succeed") {
      this.#ports.log.write("LOG", `received ${nameOf(request, this.#ports.pid)}`);
    }
    const { promise: done, resolve: settle } = Promise.withResolvers<OrderResult>();
    const item = { request, leaderSince: this.#ports.leaderSince(), done, settle };
    this.#queue.push(item);
    this.#interrupt.abort(); // the primary search resumes after this request
    this.#kick();
    return done;
  }

  // ---------------------------------------------------------------- queue

  #kick(): void {
    if (this.#working !== undefined) return;
    const item = this.#nextItem();
    if (item !== undefined) {
      void this.#work(async () => item.settle(await this.#begin(item)));
    } else if (this.#unfinished && this.#holders === 0 && !this.#stop.signal.aborted) {
      this.#unfinished = false;
      void this.#work(() => this.#findAlone());
    }
  }

  /** Status syncs from the watchdog leader bypass the transition lock. */
  #nextItem(): Item | undefined {
    if (this.#holders === 0) return this.#queue.shift();
    const at = this.#queue.findIndex(({ request }) => request.kind === "adopt");
    return at < 0 ? undefined : this.#queue.splice(at, 1)[0];
  }

  async #work(job: () => Promise<void>): Promise<void> {
    while (this.#working !== undefined) await this.#working;
    const working = job().catch((error: unknown) => {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      this.#ports.log.write("ERROR", "internal error", { detail });
    });
    this.#working = working;
    await working;
    this.#working = undefined;
    this.#kick();
  }

  async #begin(item: Item): Promise<OrderResult> {
    if (this.#isValid(item)) return await this.#perform(item.request);
    const { log, pid } = this.#ports;
    log.write("LOG", `${nameOf(item.request, pid)} is canceled`, { detail: NOT_LEADER });
    return refused(NOT_LEADER);
  }

  /**
   * While a request was queued, another leader may have executed it or become responsible for it.
   */
  #isValid({ request, leaderSince }: Item): boolean {
    return !IS_COMMON[request.kind] || leaderSince === this.#ports.leaderSince();
  }

  async #perform(request: FailoverRequest): Promise<OrderResult> {
    const { controller, rules } = this.#ports;
    if (request.kind === "adopt") {
      // The leader searches for the new primary.
      this.#lost = undefined;
      this.#unfinished = false;
      this.#searchingSince = undefined;
    }
    try {
      const steps = carryOut(request, controller.state, rules());
      let step = steps.next();
      while (step.done !== true) step = steps.next(await this.#do(step.value));
      if (request.kind === "adopt" && request.isSearching !== true) controller.forgetLostPrimary();
      return step.value === "done" ? { kind: "done" } : refused(REFUSALS[step.value]);
    } catch (error) {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      this.#ports.log.write("ERROR", "internal error", { detail });
      return refused("internal error");
    } finally {
      const is = request.kind === "adopt" ? request.ongoing : undefined;
      if (controller.state.ongoing !== is) controller.change({ ongoing: { is } });
    }
  }

  async #do(effect: FailoverEffect): Promise<FailoverFacts> {
    const { controller, log } = this.#ports;
    let primary: NodeId | undefined;
    switch (effect.kind) {
      case "log":
        log.write(effect.severity, effect.message, { detail: effect.detail });
        break;
      case "change":
        controller.change(effect);
        break;
      case "record":
        controller.record();
        break;
      case "await_others":
        await this.#ports.awaitOthers();
        break;
      case "run":
        await this.#ports.run(effect.text);
        break;
      case "find_primary":
        if (effect.lost !== undefined) {
          this.#lost = effect.lost;
          this.#searchingSince = undefined;
        }
        primary = await this.#untilFound();
        break;
      case "find_successor":
        primary = await this.#ports.findSuccessor(effect.lost);
        break;
      case "ask_former":
        if (await this.#ports.isBack(effect.node)) primary = effect.node;
        break;
      case "follow":
        this.#follow(effect.runs);
        break;
    }
    return { state: controller.state, primary };
  }

  // ---------------------------------------------------------------- primary search

  /**
   * Searches until search_primary_node_timeout or the next request. A slow search continues in the
   * background, and the transition ends without a primary.
   */
  async #untilFound(): Promise<NodeId | undefined> {
    const { controller, log, clock, pause } = this.#ports;
    if (this.#following !== undefined && controller.state.primary !== undefined) {
      return controller.state.primary;
    }
    log.write("LOG", "find_primary_node_repeatedly: waiting for finding a primary node");
    this.#interrupt = new AbortController();
    const signal = AbortSignal.any([this.#interrupt.signal, this.#stop.signal]);
    const begunAt = clock();
    this.#searchingSince ??= begunAt;
    this.#unfinished = false;
    for (;;) {
      const found = await this.#findOnce();
      // A search that has succeeded resolves later, when the state has the primary.
      if (found === undefined) this.#searched();
      else this.#lost = undefined;
      if (found !== undefined || this.#isHopeless(this.#searchingSince)) {
        this.#searchingSince = undefined;
        if (found === undefined) controller.forgetLostPrimary();
        return found;
      }
      // If no primary was lost, there is no reason to expect one soon.
      const patienceMs = this.#lost === undefined ? 0 : SEARCH_PATIENCE_MS;
      const long = clock() - begunAt >= patienceMs && controller.state.ongoing !== undefined;
      const cutShort = () => long || signal.aborted || this.#queue.length > 0;
      const isMissed = this.#lost !== undefined || controller.state.lostPrimary !== undefined;
      const isSoon = isMissed && clock() - this.#searchingSince < SOON_MS;
      if (!cutShort()) await pause(isSoon ? SOON_PAUSE_MS : SEARCH_PAUSE_MS, signal);
      if (cutShort()) {
        this.#unfinished = true;
        return undefined;
      }
    }
  }

  #isHopeless(since: number): boolean {
    const { controller, log, clock, rules } = this.#ports;
    const { search_primary_node_timeout: seconds, failover_method } = rules();
    // With failover_method = promote the lost primary may return without an order.
    const mayReturn = failover_method === "promote" && this.#lost?.mayReturn === true;
    if (mainNode(controller.state) === undefined && !mayReturn) {
      const message =
        "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node";
      log.write("LOG", message);
      return true;
    }
    if (seconds === 0 || clock() - since < seconds * 1000) return false;
    log.write("LOG", "failed to find primary node", {
      detail: `find_primary_node_repeatedly: expired after ${seconds} seconds`,
    });
    return true;
  }

  /** Finds the primary, or promotes one with failover_method = promote. */
  async #findOnce(): Promise<NodeId | undefined> {
    const { controller, rules, findPrimary, elect } = this.#ports;
    const found = await findPrimary();
    if (found !== undefined && isUsable(controller.state, found)) return found;
    const { failover_method, failover_command } = rules();
    const isOurs = failover_method === "promote" && failover_command === "";
    if (!isOurs || this.#lost === undefined || controller.state.primary !== undefined) {
      return undefined;
    }
    return await elect(this.#lost);
  }

  // ---------------------------------------------------------------- follow_primary_command

  #follow(runs: readonly FollowRun[]): void {
    const { controller, log } = this.#ports;
    const { primary } = controller.state;
    const before = this.#following ?? Promise.resolve();
    const following = before.then(async () => {
      await this.#ports.follow(true);
      for (const { node, text } of runs) {
        const detail = this.#stop.signal.aborted
          ? STOPPING
          : whyNotFollowed(primary, controller.state);
        if (detail !== undefined) {
          log.write("LOG", `follow primary command for node ${node} is not run`, { detail });
          continue;
        }
        log.write("LOG", `=== Starting follow primary command for node ${node} ===`);
        await this.#ports.run(text);
        log.write("LOG", `=== Follow primary command for node ${node} ended ===`);
      }
      await this.#ports.follow(false);
      if (this.#following === following) this.#following = undefined;
    });
    this.#following = following;
  }
}

function isUsable(state: ClusterState, id: NodeId): boolean {
  const node = state.nodes[id];
  return node !== undefined && isLive(node);
}

/** Earlier commands may take so long that the node for the next one has become the primary itself. */
function whyNotFollowed(primary: NodeId | undefined, state: ClusterState): string | undefined {
  const isReplaced = state.primary !== undefined && state.primary !== primary;
  const isDown = state.nodes.some(({ id, status }) => id === primary && status === "down");
  return isReplaced || isDown ? `node ${primary} is not the primary any more` : undefined;
}

/** Matches Pgpool-II's log wording. */
function nameOf(request: FailoverRequest, pid: number): string {
  const nodes = nodesOf(request).join(", ");
  return `${WORDS[request.kind]} request for node_id: ${nodes} from pid [${pid}]`;
}

const WORDS: { readonly [K in FailoverRequest["kind"]]: string } = {
  detach: "degenerate backend",
  quarantine: "degenerate backend",
  attach: "failback",
  restore: "failback",
  promote: "promote backend",
  switchover: "promote backend",
  adopt: "sync backend",
  succeed: "promote backend",
  find: "find primary",
  resume: "resume failover",
};

const STOPPING = "pgpool is shutting down";
const NOT_LEADER = "this pgpool node has ceased to be the leader since the request was accepted";
const NOT_AGREED = "the other pgpool nodes did not agree";

const refused = (why: string): OrderResult => ({ kind: "refused", why });
