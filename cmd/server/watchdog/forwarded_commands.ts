/** Both ends of a node command that the leader executes for another pgpool. */
import { setTimeout as delay } from "node:timers/promises";
import type { Log } from "../../../core/base/ports.ts";
import { detachedPrimary, type NodeId } from "../../../core/base/state.ts";
import type {
  AdminResult,
  ClusterDecision,
  RequestDetails,
} from "../../../core/failover/transitions/control.ts";
import type { CurrentControlPlane } from "../../../proxy/failover/current_control_plane.ts";
import { COMMAND_RESULT, resultArguments } from "../../../watchdog/election/ipc_requests.ts";
import {
  type Call,
  forwardedOutcome,
  isApplied,
  requestsOf,
} from "../../../watchdog/election/requests.ts";
import { REQUEST_FLAGS } from "../../../watchdog/protocol/bodies.ts";
import type { LeaderSync } from "./leader_sync.ts";

type ForwardingDeps = {
  readonly leaderSync: LeaderSync;
  log(): Log;
  /** `recovery_timeout`. */
  timeoutMs(): number;
  otherLeader(): Promise<string | undefined>;
  broadcast(name: string, args: Readonly<Record<string, string>>): Promise<unknown>;
};

type Waiter = { readonly request: string; result?: AdminResult; wake?: () => void };

const POLL_MS = 1000;
const CAUSE = "requested through the watchdog";

const keyOf = ({ name, nodes }: Call): string => `${name} ${nodes.join()}`;

export class ForwardedCommands {
  readonly #deps: ForwardingDeps;
  readonly #waiters = new Set<Waiter>();

  constructor(deps: ForwardingDeps) {
    this.#deps = deps;
  }

  /** On the leader: executes what the cluster has agreed on, and reports the result of an admin command. */
  async execute(cluster: CurrentControlPlane, call: Call): Promise<void> {
    const isCommand = (call.flags & REQUEST_FLAGS.operator) !== 0;
    const runs = requestsOf(call.name, call.nodes, call.flags).map((request) =>
      // Only an operator's attach overrides the refusal of a restored primary.
      isCommand && request.kind === "attach"
        ? cluster.attachNode(request.node, CAUSE)
        : cluster.execute(request, CAUSE),
    );
    const [result] = await Promise.all(runs);
    if (!isCommand || result === undefined) return;
    // The message has one field, and the detail tells the operator how to proceed.
    const refusal =
      result.kind === "refused"
        ? [result.why, result.detail].filter(Boolean).join(". ")
        : undefined;
    await this.#deps.broadcast(COMMAND_RESULT, resultArguments(keyOf(call), refusal));
  }

  onResult(request: string, refusal: string | undefined): void {
    for (const waiter of this.#waiters) {
      if (waiter.request !== request) continue;
      waiter.result = refusal === undefined ? { kind: "done" } : { kind: "refused", why: refusal };
      waiter.wake?.();
    }
  }

  /**
   * Waits until the effect is visible on this pgpool. Pgpool-II reports no result, so
   * its refusal shows only as a timeout.
   */
  async awaitLeader(
    cluster: CurrentControlPlane,
    call: Call,
    details: RequestDetails,
    oldPrimary: NodeId | undefined,
  ): Promise<ClusterDecision> {
    const { leaderSync, otherLeader, timeoutMs, log } = this.#deps;
    const waiter: Waiter = { request: keyOf(call) };
    this.#waiters.add(waiter);
    const since = performance.now();
    const leader = await otherLeader();
    let wasDetached = false;
    let rolledBackAt: number | undefined;
    for (;;) {
      const { result } = waiter;
      if (result !== undefined) await leaderSync.syncWithRetry(0);
      const hasLeaderChanged = leader !== (await otherLeader());
      const { state } = cluster;
      wasDetached ||= detachedPrimary(state) !== undefined;
      const elapsedMs = performance.now() - since;
      const wait = { state, elapsedMs, timeoutMs: timeoutMs(), hasLeaderChanged, leader, result };
      if (wasDetached && state.primary === oldPrimary) rolledBackAt ??= elapsedMs;
      // The reason for a rollback arrives just after the restored status.
      const expectsReason = rolledBackAt !== undefined && elapsedMs - rolledBackAt < POLL_MS;
      const outcome =
        !expectsReason && isApplied(call, state, oldPrimary, wasDetached)
          ? "done_elsewhere"
          : forwardedOutcome(call, details, wait);
      if (outcome !== undefined) {
        this.#waiters.delete(waiter);
        if (typeof outcome === "object")
          log().write("WARNING", outcome.why, { detail: outcome.detail });
        return outcome;
      }
      const woken = new Promise<void>((resolve) => {
        waiter.wake = resolve;
      });
      await Promise.race([woken, leaderSync.next(), delay(POLL_MS)]);
    }
  }
}
