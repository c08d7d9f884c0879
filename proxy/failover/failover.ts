/**
 * Queues transition requests and serially executes the effects that core/failover/transitions/failover.ts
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
import { restartGraceMs } from "../../core/failover/promotion/promotion_limits.ts";
import { hasBuiltinSwitchover } from "../../core/failover/promotion/switchover.ts";
import type {
  AdminResult,
  ClusterDecision,
  Drained,
  RequestDetails,
} from "../../core/failover/transitions/control.ts";
import {
  afterSwitchover,
  type EffectResult,
  executeTransition,
  type FailoverEffect,
  type FailoverRules,
  type FollowCommand,
  type LostPrimary,
} from "../../core/failover/transitions/failover.ts";
import { causeOf, type FailoverRequest } from "../../core/failover/transitions/failover_request.ts";
import { REFUSALS } from "../../core/failover/transitions/outcome.ts";
import {
  isSameRequest,
  mayUndo,
  nodesOf,
  refusalOf,
} from "../../core/failover/transitions/refusals.ts";
import type { Controller } from "./controller.ts";
import type { CatchUp } from "./promotion/catch_up.ts";
import type { Switchover } from "./promotion/switchover.ts";

export type FailoverPorts = {
  readonly controller: Controller;
  readonly rules: () => FailoverRules & {
    readonly search_primary_node_timeout: number;
    readonly auto_promote?: boolean;
  };
  readonly log: Log;
  readonly pid: number;
  /** Probes the live nodes once for the primary. */
  readonly findPrimary: () => Promise<NodeId | undefined>;
  /** Probes the live nodes once for one that was promoted to replace `lost`. */
  readonly findSuccessor: (lost: NodeId) => Promise<NodeId | undefined>;
  /** Probes a detached node once: true if it is running and not a standby. */
  readonly mayBePrimary: (node: NodeId) => Promise<boolean>;
  /** Tries once to promote a successor; undefined when that is not safe or has failed. */
  readonly elect: (lost: LostPrimary) => Promise<NodeId | undefined>;
  /** The standby for failover_command to promote; `main` unless another is better. */
  readonly chooseCandidate: (main: NodeId) => Promise<NodeId>;
  /** Runs a configured shell command. Never rejects. */
  readonly run: (text: string) => Promise<void>;
  /** Resolves after that time, or when `signal` is aborted. */
  readonly pause: (ms: number, signal: AbortSignal) => Promise<void>;
  readonly clock: () => number;
  /** Requests the watchdog cluster's decision. Always "proceed" without a watchdog. */
  readonly decide: (request: FailoverRequest, details: RequestDetails) => Promise<ClusterDecision>;
  /** See `WatchdogPeers`. */
  readonly leaderSince: () => number | undefined;
  /** Reports the beginning and the end of follow_primary_command. Never rejects. */
  readonly follow: (begins: boolean) => Promise<void>;
  /** See `WatchdogPeers`. */
  readonly waitForPeers: (drainMs: number) => Promise<void>;
  readonly drain: (nodes: readonly NodeId[], timeoutMs: number) => Promise<Drained>;
  readonly switchover: Pick<Switchover, "prepare" | "execute" | "resume">;
  readonly catchUp: Pick<CatchUp, "check" | "complete">;
};

export type RequestOptions = Partial<RequestDetails> & {
  /** No vote is needed, or there was one already. */
  readonly decided?: boolean;
  /** Overrides `causeOf` in events. */
  readonly cause?: string | undefined;
};

/** Same limit as in Pgpool-II. */
const QUEUE_MAX = 10;
const SEARCH_INTERVAL_MS = 1000;
/** Poll faster for this long after a failure, because a promotion is likely. */
const FAST_SEARCH_WINDOW_MS = 15_000;
const FAST_SEARCH_INTERVAL_MS = 200;
/** How long a transition waits for the primary. Then it ends without one, so that reads can continue. */
const SEARCH_WAIT_MS = 5000;

/** Whether the watchdog cluster decides on the request and the leader executes it. */
const IS_CLUSTER_WIDE: { readonly [K in FailoverRequest["kind"]]: boolean } = {
  detach: true,
  attach: true,
  promote: true,
  switchover: true,
  resume: true,
  // It runs only on the leader.
  force: false,
  quarantine: false,
  restore: false,
  adopt: false,
  succeed: false,
  find: false,
};

type QueuedRequest = {
  readonly request: FailoverRequest;
  readonly cause: string | undefined;
  /** Identifies the leader term in which the request was accepted. */
  readonly leaderSince: number | undefined;
  readonly done: Promise<AdminResult>;
  readonly settle: (result: AdminResult) => void;
};

export class Failover {
  readonly #ports: FailoverPorts;
  readonly #queue: QueuedRequest[] = [];
  #working: Promise<void> | undefined;
  #interrupt = new AbortController();
  readonly #stop = new AbortController();
  /** Set in a smart stop: transitions change the routing, but nothing on the servers. */
  isObserving = false;
  /** The lost primary, while it has no successor. */
  #lost: LostPrimary | undefined;
  /** An interrupted primary search must be resumed. */
  #searchPending = false;
  /** Start of the current search in milliseconds, if any. */
  #searchingSince: number | undefined;
  /** When a search last found automatic failover suspended. Its timeout starts over from there. */
  #suspendedAt = Number.NEGATIVE_INFINITY;
  /** Released when the current transition ends. */
  #drained: Drained | undefined;
  #runningSwitchover: Promise<AdminResult> | undefined;
  #allowsSwitchover = true;
  #lockCount = 0;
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
  get inProgress(): boolean {
    if (this.#runningSwitchover !== undefined) return true;
    const isSearching = this.#lost !== undefined && this.busy;
    const { ongoing } = this.#ports.controller.state;
    return ongoing !== undefined || this.#queue.length > 0 || isSearching || this.following;
  }

  /** Resolves once the request is executed or refused. Never rejects. */
  async request(request: FailoverRequest, options: RequestOptions = {}): Promise<AdminResult> {
    // The result of an operator's command would not be saved.
    if (this.isObserving && options.isAwaited) return refused(STOPPING);
    const refusal = this.refusalOf(request);
    if (refusal !== undefined) return refused(refusal);
    const agreed = options.decided === true ? request : await this.#getConsensus(request, options);
    if ("done" in agreed) return agreed.done;
    const approved = agreed;
    // The vote took time, and other sessions may have sent the same request.
    const again = this.refusalOf(approved);
    if (again !== undefined) return refused(again);
    const isSame = (item: QueuedRequest) =>
      isSameRequest(item.request, approved) && this.#isValid(item);
    const last = this.#queue.findLast((item) => isSame(item) || mayUndo(item.request, approved));
    if (last !== undefined && isSame(last)) return await last.done;
    if (this.#queue.length >= QUEUE_MAX) return refused("too many failover requests are waiting");
    return await this.#enqueue(approved, options.cause);
  }

  /**
   * Searches for the primary at startup. Resolves after the first round and continues in the
   * background.
   */
  async search(): Promise<void> {
    if (!hasPrimary(this.#ports.controller.state)) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#onSearchRound = resolve;
    void this.#runExclusive(() => this.#searchInBackground()).then(resolve);
    await promise;
    this.#onSearchRound = () => {};
  }
  #onSearchRound: () => void = () => {};

  async #searchInBackground(): Promise<void> {
    await this.#execute({ kind: "find", lost: this.#lost?.node });
  }

  /** See `ClusterControl.lockTransitions`. */
  async lockTransitions(): Promise<{
    attach(node: NodeId): Promise<AdminResult>;
    release(): void;
  }> {
    this.#lockCount++;
    this.#interrupt.abort();
    while (this.#working !== undefined) await this.#working;
    let held = true;
    return {
      attach: async (node) => {
        const request = { kind: "attach", node } as const;
        const refusal = this.refusalOf(request);
        if (refusal !== undefined) return refused(refusal);
        const agreed = await this.#getConsensus(request, { confirmed: true });
        return "done" in agreed ? agreed.done : await this.#execute(agreed, "online recovery");
      },
      release: () => {
        if (!held) return;
        held = false;
        this.#lockCount--;
        this.#runNext();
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

  /** Waits for a running built-in switchover, and refuses later ones. */
  async finishSwitchover(): Promise<void> {
    this.#allowsSwitchover = false;
    await this.#runningSwitchover;
  }

  /** Logs and returns the reason to refuse the request, if any. */
  refusalOf(request: FailoverRequest): string | undefined {
    if (this.#stop.signal.aborted && request.kind !== "adopt") return STOPPING;
    if (this.isObserving && isIntervention(request)) return STOPPING;
    const { controller, rules, log, pid } = this.#ports;
    const refusal = refusalOf(request, controller.state, rules(), pid);
    if (refusal !== undefined) log.write("LOG", refusal);
    return refusal;
  }

  async #getConsensus(
    request: FailoverRequest,
    options: RequestOptions,
  ): Promise<FailoverRequest | { readonly done: AdminResult }> {
    if (!IS_CLUSTER_WIDE[request.kind]) return request;
    const { confirmed = false, switchover = false, isRevote = false } = options;
    const { gracefully = false, isAwaited = false } = options;
    const details = { confirmed, switchover, isRevote, gracefully, isAwaited };
    const decision = await this.#ports.decide(request, details);
    if (typeof decision === "object") return { done: decision };
    switch (decision) {
      case "proceed":
        return request;
      case "quarantine":
        // After a repeated vote the node is already in quarantine.
        if (request.kind === "detach" && !isRevote) return { ...request, kind: "quarantine" };
        return { done: refused(NOT_AGREED) };
      case "done_elsewhere":
        return { done: { kind: "done" } };
      case "open":
        return { done: refused("the other pgpool nodes have not voted yet") };
      case "cancelled":
        return { done: refused(NOT_AGREED) };
    }
  }

  #enqueue(request: FailoverRequest, cause: string | undefined): Promise<AdminResult> {
    if (request.kind !== "adopt" && request.kind !== "succeed") {
      this.#ports.log.write("LOG", `received ${describeRequest(request, this.#ports.pid)}`);
    }
    const { promise: done, resolve: settle } = Promise.withResolvers<AdminResult>();
    const item = { request, cause, leaderSince: this.#ports.leaderSince(), done, settle };
    this.#queue.push(item);
    this.#interrupt.abort(); // the primary search resumes after this request
    this.#runNext();
    return done;
  }

  // ---------------------------------------------------------------- queue

  #runNext(): void {
    if (this.#working !== undefined) return;
    const item = this.#nextItem();
    if (item !== undefined) {
      void this.#runExclusive(async () => item.settle(await this.#begin(item)));
    } else if (this.#searchPending && this.#lockCount === 0 && !this.#stop.signal.aborted) {
      this.#searchPending = false;
      void this.#runExclusive(() => this.#searchInBackground());
    }
  }

  /** Status syncs from the watchdog leader bypass the transition lock. */
  #nextItem(): QueuedRequest | undefined {
    if (this.#lockCount === 0) return this.#queue.shift();
    const at = this.#queue.findIndex(({ request }) => request.kind === "adopt");
    return at < 0 ? undefined : this.#queue.splice(at, 1)[0];
  }

  async #runExclusive(job: () => Promise<void>): Promise<void> {
    while (this.#working !== undefined) await this.#working;
    const working = job().catch((error: unknown) => {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      this.#ports.log.write("ERROR", "internal error", { detail });
    });
    this.#working = working;
    await working;
    this.#working = undefined;
    this.#runNext();
  }

  async #begin(item: QueuedRequest): Promise<AdminResult> {
    const { controller, rules, log, pid } = this.#ports;
    const { request, cause } = item;
    if (!this.#isValid(item)) {
      log.write("LOG", `${describeRequest(request, pid)} is canceled`, { detail: NOT_LEADER });
      return refused(NOT_LEADER);
    }
    if (request.kind === "switchover") {
      if (!this.#allowsSwitchover) return refused(STOPPING);
      if (hasBuiltinSwitchover(controller.state, rules())) this.#runningSwitchover = item.done;
    }
    const result = await this.#execute(request, cause);
    this.#runningSwitchover = undefined;
    return result;
  }

  /**
   * While a request was queued, another leader may have executed it or become responsible for it.
   */
  #isValid({ request, leaderSince }: QueuedRequest): boolean {
    return !IS_CLUSTER_WIDE[request.kind] || leaderSince === this.#ports.leaderSince();
  }

  async #execute(request: FailoverRequest, cause = causeOf(request)): Promise<AdminResult> {
    const { controller, rules } = this.#ports;
    if (request.kind === "adopt") {
      // The leader searches for the new primary.
      this.#lost = undefined;
      this.#searchPending = false;
      this.#searchingSince = undefined;
    }
    try {
      const steps = executeTransition(request, controller.state, rules());
      let step = steps.next();
      while (step.done !== true) step = steps.next(await this.#applyEffect(step.value, cause));
      if (request.kind === "adopt" && request.isSearching !== true) controller.clearLostPrimary();
      if (typeof step.value === "object") return { kind: "refused", ...step.value };
      return step.value === "done" ? { kind: "done" } : refused(REFUSALS[step.value]);
    } catch (error) {
      const detail = error instanceof Error ? (error.stack ?? error.message) : String(error);
      this.#ports.log.write("ERROR", "internal error", { detail });
      return refused("internal error");
    } finally {
      const is = request.kind === "adopt" ? request.ongoing : undefined;
      if (controller.state.ongoing !== is) controller.change({ ongoing: { is } });
      this.#drained?.release();
      this.#drained = undefined;
    }
  }

  async #applyEffect(effect: FailoverEffect, cause: string): Promise<EffectResult> {
    const { controller, log } = this.#ports;
    let primary: NodeId | undefined;
    let failure: string | undefined;
    let hint: string | undefined;
    switch (effect.kind) {
      case "log":
        log.write(effect.severity, effect.message, { detail: effect.detail });
        break;
      case "change":
        controller.change(effect, cause);
        break;
      case "record":
        controller.saveStatus();
        break;
      case "await_others":
        await this.#ports.waitForPeers(effect.drainMs ?? 0);
        break;
      case "drain":
        this.#drained = await this.#ports.drain([effect.node], effect.timeoutMs);
        break;
      case "prepare_switchover":
        failure = await this.#ports.switchover.prepare(effect);
        break;
      case "execute_switchover":
        ({ primary, failure, hint } = await this.#ports.switchover.execute(effect));
        break;
      case "resume_switchover":
        await this.#resumeSwitchover();
        break;
      case "check_catch_up":
        failure = await this.#ports.catchUp.check(effect);
        break;
      case "complete_catch_up":
        failure = await this.#ports.catchUp.complete(effect);
        // The script would not run.
        if (this.isObserving) failure ??= STOPPING;
        break;
      case "run":
        if (!this.isObserving) await this.#ports.run(effect.text);
        break;
      case "find_primary":
        if (effect.lost !== undefined) {
          this.#lost = effect.lost;
          this.#searchingSince = undefined;
        }
        primary = await this.#waitForPrimary();
        break;
      case "find_successor":
        primary = await this.#ports.findSuccessor(effect.lost);
        break;
      case "choose_candidate":
        primary = await this.#ports.chooseCandidate(effect.main);
        break;
      case "ask_former":
        if (await this.#ports.mayBePrimary(effect.node)) primary = effect.node;
        break;
      case "follow":
        this.#follow(effect.runs);
        break;
    }
    return { state: controller.state, primary, failure, hint };
  }

  // ---------------------------------------------------------------- primary search

  /**
   * Searches until search_primary_node_timeout or the next request. A slow search continues in the
   * background, and the transition ends without a primary.
   */
  async #waitForPrimary(): Promise<NodeId | undefined> {
    const { controller, log, clock, pause } = this.#ports;
    if (this.#following !== undefined && controller.state.primary !== undefined) {
      return controller.state.primary;
    }
    log.write("LOG", "find_primary_node_repeatedly: waiting for finding a primary node");
    this.#interrupt = new AbortController();
    const signal = AbortSignal.any([this.#interrupt.signal, this.#stop.signal]);
    const startedAt = clock();
    this.#searchingSince ??= startedAt;
    this.#searchPending = false;
    for (;;) {
      const found = await this.#findOnce();
      // A search that has succeeded resolves later, when the state has the primary.
      if (found === undefined) this.#onSearchRound();
      else this.#lost = undefined;
      if (found !== undefined || this.#shouldStopSearch(this.#searchingSince)) {
        this.#searchingSince = undefined;
        if (found === undefined) controller.clearLostPrimary();
        return found;
      }
      // If no primary was lost, there is no reason to expect one soon.
      const waitMs = this.#lost === undefined ? 0 : SEARCH_WAIT_MS;
      const waitExpired = clock() - startedAt >= waitMs && controller.state.ongoing !== undefined;
      const isInterrupted = () => waitExpired || signal.aborted || this.#queue.length > 0;
      const isPrimaryLost = this.#lost !== undefined || controller.state.lostPrimary !== undefined;
      const pollFast = isPrimaryLost && clock() - this.#searchingSince < FAST_SEARCH_WINDOW_MS;
      if (!isInterrupted())
        await pause(pollFast ? FAST_SEARCH_INTERVAL_MS : SEARCH_INTERVAL_MS, signal);
      if (isInterrupted()) {
        this.#searchPending = true;
        return undefined;
      }
    }
  }

  #shouldStopSearch(since: number): boolean {
    const { controller, log, clock, rules } = this.#ports;
    const { search_primary_node_timeout: seconds, failover_method, auto_promote } = rules();
    // With failover_method = promote the lost primary is reattached if it returns.
    const mayReturn = failover_method === "promote" && this.#lost?.mayReturn === true;
    if (mainNode(controller.state) === undefined && !mayReturn) {
      const message =
        "find_primary_node_repeatedly: all of the backends are down. Giving up finding primary node";
      log.write("LOG", message);
      return true;
    }
    const graceMs = mayReturn ? restartGraceMs(this.#lost && rules().backends[this.#lost.node]) : 0;
    if (failover_method === "promote" && auto_promote === false) this.#suspendedAt = clock();
    const elapsedMs = clock() - Math.max(since, this.#suspendedAt);
    if (seconds === 0 || elapsedMs < graceMs + seconds * 1000) return false;
    log.write("LOG", "failed to find primary node", {
      detail: `find_primary_node_repeatedly: expired after ${seconds} seconds`,
    });
    return true;
  }

  /** Finds the primary, or promotes one with failover_method = promote. */
  async #findOnce(): Promise<NodeId | undefined> {
    const { controller, rules, findPrimary, elect } = this.#ports;
    const found = await findPrimary();
    const resumed = this.#mayBeInSwitchover ? await this.#resumeSwitchover() : undefined;
    if (found !== undefined && isUsable(controller.state, found)) return found;
    if (resumed !== undefined) return resumed.primary;
    const { failover_method, failover_command } = rules();
    const promotesInternally = failover_method === "promote" && failover_command === "";
    if (!promotesInternally || this.#lost === undefined || controller.state.primary !== undefined) {
      return undefined;
    }
    return this.isObserving ? undefined : await elect(this.#lost);
  }

  /** An ordinary failover checks only after its first attempts, since a silent server delays that. */
  get #mayBeInSwitchover(): boolean {
    const { primary, ongoing } = this.#ports.controller.state;
    const lost = this.#lost;
    if (primary !== undefined) return false;
    return (
      lost === undefined || lost.inSwitchover === true || (lost.mayReturn && ongoing === undefined)
    );
  }

  async #resumeSwitchover(): ReturnType<Switchover["resume"]> {
    const { controller, rules, switchover } = this.#ports;
    if (this.isObserving || !hasBuiltinSwitchover(controller.state, rules())) return undefined;
    const resumed = await switchover.resume();
    if (resumed?.primary !== undefined) {
      const change = afterSwitchover(resumed.from, resumed.primary, controller.state);
      controller.change(change, "interrupted switchover");
      controller.saveStatus();
    }
    return resumed;
  }

  // ---------------------------------------------------------------- follow_primary_command

  #follow(runs: readonly FollowCommand[]): void {
    const { controller, log } = this.#ports;
    const { primary } = controller.state;
    const before = this.#following ?? Promise.resolve();
    const following = before.then(async () => {
      await this.#ports.follow(true);
      for (const { node, text } of runs) {
        const detail =
          this.#stop.signal.aborted || this.isObserving
            ? STOPPING
            : followSkipReason(primary, controller.state);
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
function followSkipReason(primary: NodeId | undefined, state: ClusterState): string | undefined {
  const isReplaced = state.primary !== undefined && state.primary !== primary;
  const isDown = state.nodes.some(({ id, status }) => id === primary && status === "down");
  return isReplaced || isDown ? `node ${primary} is not the primary any more` : undefined;
}

/** Matches Pgpool-II's log wording. */
function describeRequest(request: FailoverRequest, pid: number): string {
  const nodes = nodesOf(request).join(", ");
  return `${REQUEST_LABELS[request.kind]} request for node_id: ${nodes} from pid [${pid}]`;
}

const REQUEST_LABELS: { readonly [K in FailoverRequest["kind"]]: string } = {
  detach: "degenerate backend",
  quarantine: "degenerate backend",
  attach: "failback",
  restore: "failback",
  promote: "promote backend",
  switchover: "promote backend",
  force: "promote backend",
  adopt: "sync backend",
  succeed: "promote backend",
  find: "find primary",
  resume: "resume failover",
};

const isIntervention = (request: FailoverRequest): boolean =>
  request.kind === "detach"
    ? request.byOperator === true
    : ["promote", "switchover", "force", "resume"].includes(request.kind);

const STOPPING = "pgpool is shutting down";
const NOT_LEADER = "this pgpool node lost leadership after the request was accepted";
const NOT_AGREED = "the other pgpool nodes did not agree";

const refused = (why: string): AdminResult => ({ kind: "refused", why });
