/**
 * Cluster transitions: failover, failback and promotion. Each is a generator that yields effects,
 * such as a status change or a command. It receives the cluster state after each effect, because
 * the state can change while a command runs. proxy/failover/failover.ts executes the effects; the
 * simulation does so with a virtual clock.
 */

import type { LogSeverity } from "../../base/ports.ts";
import {
  type BackendNode,
  type ClusterState,
  hasPrimary,
  isDetachable,
  isLive,
  mainNode,
  type NodeId,
  type NodeStatus,
  type OngoingTransition,
  primaryOrMain,
  replicates,
  withNode,
} from "../../base/state.ts";
import { isFailoverExternal } from "../../config/external_failover.ts";
import type { Config } from "../../config/schema.ts";
import type { PrimaryChange } from "../primary/primary_change.ts";
import { type CatchUpRequest, lagHint, writesHint } from "../promotion/catch_up.ts";
import {
  hasBuiltinSwitchover,
  isBuiltinSwitchover,
  SWITCHOVER_DRAIN_MS,
  type SwitchoverNodes,
} from "../promotion/switchover.ts";
import { expandCommand, type Roles } from "./command_text.ts";
import type { FailoverRequest } from "./failover_request.ts";
import { REFUSALS } from "./outcome.ts";

/** The subset of `Config` that transitions use. */
export type FailoverRules = Pick<
  Config,
  | "backends"
  | "failover_command"
  | "failback_command"
  | "follow_primary_command"
  | "failover_method"
  | "cluster_source"
>;

export type FailoverEffect =
  | {
      readonly kind: "log";
      readonly severity: LogSeverity;
      readonly message: string;
      readonly detail?: string;
    }
  /** Updates the cluster state atomically. Omit `primary` to leave it unchanged. */
  | {
      readonly kind: "change";
      readonly statuses?: ReadonlyMap<NodeId, NodeStatus>;
      /** The change comes from an admin command. */
      readonly byOperator?: boolean;
      /** The nodes are expected to rejoin automatically as standbys. */
      readonly awaited?: boolean;
      /** The watchdog leader's list, which replaces the local one. */
      readonly rejoinable?: readonly NodeId[];
      readonly primary?: { readonly is: NodeId | undefined };
      readonly lostPrimary?: NodeId | undefined;
      readonly quarantinedPrimary?: { readonly is: NodeId | undefined };
      readonly ongoing?: { readonly is: OngoingTransition | undefined };
    }
  /** Writes pgpool_status. */
  | { readonly kind: "record" }
  /** Waits until the other pgpools have stopped using the detached primary. */
  | { readonly kind: "await_others"; readonly drainMs?: number }
  /** Holds new transactions on the node until the transition ends, and waits for the open ones. */
  | { readonly kind: "drain"; readonly node: NodeId; readonly timeoutMs: number }
  /** The steps of a built-in switchover before clients are held. May return a `failure`. */
  | ({ readonly kind: "prepare_switchover"; readonly force: boolean } & SwitchoverNodes)
  /** Swaps the servers' roles or rolls back. Returns the `primary`, and any `failure`. */
  | ({ readonly kind: "execute_switchover" } & SwitchoverNodes)
  /** Completes an interrupted switchover, if there is one. */
  | { readonly kind: "resume_switchover" }
  /** Waits until a standby has replayed the primary's current WAL. May return a `failure`. */
  | ({ readonly kind: "check_catch_up" } & CatchUpRequest)
  /** Like check_catch_up, but also verifies that the detached primary commits nothing more. */
  | ({ readonly kind: "complete_catch_up" } & CatchUpRequest)
  /** Chooses the standby for failover_command to promote, returned in `EffectResult.primary`. */
  | { readonly kind: "choose_candidate"; readonly main: NodeId }
  /** Runs a shell command and waits for it to exit. */
  | { readonly kind: "run"; readonly text: string }
  /**
   * Polls until a primary is found, returned in `EffectResult.primary`. With failover_method =
   * promote, promotes a successor to `lost` when safe.
   */
  | { readonly kind: "find_primary"; readonly lost?: LostPrimary }
  /**
   * Checks once for an externally promoted successor to `lost`, returned in `EffectResult.primary`.
   */
  | { readonly kind: "find_successor"; readonly lost: NodeId }
  /**
   * Checks once whether this detached node may be a primary again. If so, it is returned in
   * `EffectResult.primary`.
   */
  | { readonly kind: "ask_former"; readonly node: NodeId }
  /** Runs these commands sequentially in the background. */
  | { readonly kind: "follow"; readonly runs: readonly FollowCommand[] };

export type FollowCommand = { readonly node: NodeId; readonly text: string };

export type LostPrimary = {
  readonly node: NodeId;
  /** Whether it remains primary if it recovers before a successor is promoted. */
  readonly mayReturn: boolean;
  /** It was lost during a switchover, and may return as a standby. */
  readonly inSwitchover?: boolean;
};

export type EffectResult = {
  readonly state: ClusterState;
  /** The result of find_primary, find_successor, ask_former and choose_candidate. */
  readonly primary: NodeId | undefined;
  readonly failure?: string | undefined;
  /** How to proceed after the `failure`. */
  readonly hint?: string | undefined;
};

type Refusal = { readonly why: string; readonly detail?: string };

type Outcome = "done" | keyof typeof REFUSALS | Refusal;

/** A promotion by a script while the primary may be healthy. `refusal` begins the error message. */
type PlannedPromotion = CatchUpRequest & { readonly refusal: string };

type Steps<T> = Generator<FailoverEffect, T, EffectResult>;

export function* executeTransition(
  request: FailoverRequest,
  state: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  switch (request.kind) {
    case "detach":
      return yield* degenerate({ ...request, state, rules, plan: planOf(request, state, rules) });
    case "quarantine":
      return yield* quarantine(request.nodes, state, request.why);
    case "attach":
      return yield* failback(request, state, rules);
    case "restore":
      return yield* restore(request.node, state);
    case "promote":
      return yield* promote(request.node, state, rules);
    case "switchover": {
      // The node may have been lost or promoted while the request was in the queue.
      const nextPrimary = state.nodes[request.node];
      if (!nextPrimary || !isDetachable(nextPrimary) || nextPrimary.id === state.primary)
        return "nothing_to_do";
      const [from, to] = [state.primary, request.node];
      if (from === undefined) return "nothing_to_do";
      if (isBuiltinSwitchover(to, state, rules))
        return yield* switchover({ from, to }, request.force === true, rules);
      const isStreaming = state.mode === "streaming_replication";
      return yield* degenerate({
        nodes: [from],
        state,
        rules,
        why: `switchover to node ${to}`,
        nextPrimary: to,
        byOperator: true,
        plan: isStreaming ? { from, to, refusal: `cannot switch over to node ${to}` } : undefined,
      });
    }
    case "force":
      return yield* forcePromotion(request, state, rules);
    case "adopt":
      return yield* syncStatus(request, state, rules);
    case "resume":
      return yield* resume(request, state, rules);
    case "succeed":
      return yield* applyPrimaryChange(request, state, rules);
    case "find":
      return yield* searchPrimary(request.lost, state, rules);
  }
}

// ------------------------------------------------------------------ failover

type DetachParams = {
  readonly nodes: readonly NodeId[];
  readonly state: ClusterState;
  readonly rules: FailoverRules;
  readonly why: string;
  readonly byOperator?: boolean;
  /** For a switchover: the new primary. */
  readonly nextPrimary?: NodeId;
  readonly plan?: PlannedPromotion | undefined;
};

function* degenerate({
  nodes,
  state: before,
  rules,
  why,
  nextPrimary,
  byOperator,
  plan,
}: DetachParams): Steps<Outcome> {
  // Some of the nodes may have been detached meanwhile, or have the flag DISALLOW_TO_FAILOVER.
  const lost = before.nodes.filter(
    ({ id }) => nodes.includes(id) && mayBeDetached(id, before, rules),
  );
  if (lost.length === 0) {
    yield log("failover: no backends are degenerated");
    return "nothing_to_do";
  }
  const refusal = plan && (yield* checkCatchUp(plan));
  if (refusal !== undefined) return refusal;
  for (const node of lost) {
    yield log(`=== Starting degeneration. shutdown host ${formatAddress(node)} ===`, why);
  }
  // failover_command must see the lost primary even if it was quarantined.
  const oldPrimary = before.primary ?? lost.find(({ id }) => id === before.quarantinedPrimary)?.id;
  const primaryLost = lost.some(({ id }) => id === oldPrimary);
  let { state } = yield {
    kind: "change",
    statuses: new Map(lost.map(({ id }) => [id, "down"])),
    byOperator: byOperator === true,
    awaited: byOperator !== true && isFailoverExternal(rules),
    ongoing: { is: "failover" },
    ...(primaryLost ? { primary: { is: undefined }, quarantinedPrimary: { is: undefined } } : {}),
  };
  const rollback = plan && (yield* completeCatchUp(plan));
  if (rollback !== undefined) return rollback;
  yield { kind: "record" };
  if (primaryLost && plan === undefined) yield { kind: "await_others" };
  const main = mainNode(state);
  if (main === undefined) yield log("failover: no valid backend node found");
  const mayHaveSuccessor =
    primaryLost && byOperator !== true && state.mode === "streaming_replication";
  const successor =
    mayHaveSuccessor && oldPrimary !== undefined && main !== undefined
      ? (yield { kind: "find_successor", lost: oldPrimary }).primary
      : undefined;
  for (const { id } of lost) {
    if (id === oldPrimary && successor !== undefined) continue;
    const isFailover = id === oldPrimary && nextPrimary === undefined && main !== undefined;
    const newMain = isFailover
      ? yield* chooseCandidate(main, plan, state, rules)
      : (nextPrimary ?? main);
    const roles = { newMain, oldMain: mainNode(before), oldPrimary };
    yield* run(rules.failover_command, id, roles, rules);
  }
  if (oldPrimary !== undefined && successor !== undefined) {
    yield* usePromotedPrimary(successor, oldPrimary);
    for (const node of lost)
      yield log(`=== Failover done. shutdown host ${formatAddress(node)} ===`);
    return "done";
  }
  let primary = oldPrimary;
  if (!hasPrimary(state)) primary = undefined;
  else if (primaryLost || oldPrimary === undefined) {
    ({ state, primary } = yield primaryLost && oldPrimary !== undefined
      ? { kind: "find_primary", lost: { node: oldPrimary, mayReturn: byOperator !== true } }
      : { kind: "find_primary" });
  }
  if (primaryLost || (oldPrimary === undefined && primary !== undefined)) {
    yield* followPrimary(primary, oldPrimary, rules, state);
  }
  if (primaryLost) yield* awaitStandby(oldPrimary, primary, rules, state);
  yield* finishTransition(primary);
  for (const node of lost) yield log(`=== Failover done. shutdown host ${formatAddress(node)} ===`);
  return "done";
}

/** Scripts promote %m, so it must not be a standby that would lose commits or hang. */
function* chooseCandidate(
  main: NodeId,
  plan: PlannedPromotion | undefined,
  { mode }: ClusterState,
  rules: FailoverRules,
): Steps<NodeId> {
  if (rules.failover_command === "" || mode !== "streaming_replication") return main;
  // The target of a plan was verified, unless the primary had failed.
  if (plan && (yield { kind: "ask_former", node: plan.from }).primary !== undefined) return main;
  const { primary: candidate = main } = yield { kind: "choose_candidate", main };
  if (candidate !== main) {
    const detail = `Node ${main} has received less WAL, or its replay is not running.`;
    yield log(`failover_command gets node ${candidate} as the new main node`, detail);
  }
  return candidate;
}

/**
 * The previous leader may have promoted a standby, or may still be doing so. An admin command is
 * not repeated, since it may have named a different successor. The votes may be hours old, so
 * failover_command is skipped if the old primary is responding again.
 */
function* resume(
  { node, byOperator }: Extract<FailoverRequest, { readonly kind: "resume" }>,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  if (before.primary !== undefined && byOperator) yield { kind: "resume_switchover" };
  if (before.primary !== undefined || before.nodes[node]?.status !== "down") return "nothing_to_do";
  yield { kind: "change", ongoing: { is: "failover" } };
  const { state, primary } = yield { kind: "find_primary" };
  if (byOperator) {
    yield* finishTransition(primary);
    return "done";
  }
  // In logical replication every server reports itself as primary.
  const isStreaming = state.mode === "streaming_replication";
  if (isStreaming && primary !== undefined) {
    yield* usePromotedPrimary(primary, node);
    return "done";
  }
  const mayPromote = isStreaming && rules.failover_command !== "";
  if (mayPromote && (yield { kind: "ask_former", node }).primary === node) {
    const message = `the failover of node ${node} is not repeated, because it is reachable again`;
    const detail = "Attach it if no standby is being promoted, or promote a standby.";
    yield { kind: "log", severity: "WARNING", message, detail };
    yield* finishTransition(undefined);
    return "done";
  }
  const former = { ...withNode(state, node, { status: "up" }, 0), primary: node };
  // Makes writes wait for the promotion in a pgpool that did not see the primary fail.
  if (hasBuiltinSwitchover(state, rules)) yield { kind: "change", lostPrimary: node };
  const why = "the failed primary has not been replaced";
  return yield* degenerate({ nodes: [node], state: former, rules, why });
}

function* quarantine(nodes: readonly NodeId[], before: ClusterState, why: string): Steps<Outcome> {
  const lost = before.nodes.filter((node) => nodes.includes(node.id) && isLive(node));
  if (lost.length === 0) {
    yield log("failover: no backends are degenerated");
    return "nothing_to_do";
  }
  for (const node of lost) {
    yield log(`=== Starting quarantine. shutdown host ${formatAddress(node)} ===`, why);
  }
  const primaryLost = lost.some(({ id }) => id === before.primary);
  const { state } = yield {
    kind: "change",
    statuses: new Map(lost.map(({ id }) => [id, "quarantine"])),
    ongoing: { is: "failover" },
    ...(primaryLost
      ? { primary: { is: undefined }, quarantinedPrimary: { is: before.primary } }
      : {}),
  };
  if (mainNode(state) === undefined) yield log("failover: no valid backend node found");
  yield* finishTransition(primaryLost ? undefined : before.primary);
  for (const node of lost)
    yield log(`=== Quarantine done. shutdown host ${formatAddress(node)} ===`);
  return "done";
}

// ------------------------------------------------------------------ failback

function* failback(
  { node: id, asBefore }: Extract<FailoverRequest, { readonly kind: "attach" }>,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  const node = before.nodes[id];
  if (node === undefined || node.port === 0 || isLive(node)) return yield* refuseFailback(id, node);
  // A promotion may have completed while the request was queued.
  if (asBefore === true && before.primary !== undefined) {
    yield log(`node ${id} stays detached: node ${before.primary} has replaced it as the primary`);
    return "nothing_to_do";
  }
  yield log(`=== Starting fail back. reconnect host ${formatAddress(node)} ===`);
  yield {
    kind: "change",
    statuses: new Map([[id, "waiting"]]),
    ongoing: { is: "failback" },
  };
  let { state } = yield { kind: "record" };
  const roles = {
    newMain: mainNode(state),
    oldMain: mainNode(before),
    oldPrimary: primaryOrMain(before),
  };
  yield* run(rules.failback_command, id, roles, rules);
  let primary = before.primary;
  if (hasPrimary(before)) {
    const result = yield { kind: "find_primary" };
    state = result.state;
    // If the search fails, the old primary stays the primary.
    primary = result.primary ?? before.primary;
    if (rules.failover_method === "promote" && isSecondPrimary(state.nodes[id], primary)) {
      return yield* detachSecondPrimary(node, primary);
    }
  }
  const isNew = before.primary === undefined && !(asBefore === true && primary === id);
  if (isNew && primary !== undefined) {
    yield* followPrimary(primary, undefined, rules, state);
  }
  const former = state.nodes.find((each) => each.id === before.primary);
  // The attached node may have been promoted while it was down.
  if (primary !== undefined && isStalePrimary(former, primary, state, rules))
    yield* usePromotedPrimary(primary, before.primary);
  else yield* finishTransition(primary);
  yield log(`=== Failback done. reconnect host ${formatAddress(node)} ===`);
  return "done";
}

/** Whether the former primary must be detached. With ALWAYS_PRIMARY both nodes may be the same server. */
function isStalePrimary(
  former: BackendNode | undefined,
  primary: NodeId,
  state: ClusterState,
  rules: FailoverRules,
): boolean {
  if (former === undefined || state.mode !== "streaming_replication") return false;
  if (rules.backends[primary]?.flag.alwaysPrimary) return false;
  return isSecondPrimary(former, primary) && mayBeDetached(former.id, state, rules);
}

const isSecondPrimary = (node: BackendNode | undefined, primary: NodeId | undefined): boolean =>
  primary !== undefined && node?.id !== primary && node?.serverRole === "primary";

/**
 * Detaches an old primary that was restarted without pg_rewind, since its data has diverged. With
 * failover_method = promote, no operator can have converted it to a standby first.
 */
function* detachSecondPrimary(node: BackendNode, primary: NodeId | undefined): Steps<Outcome> {
  const message = `node ${node.id} is detached again: it is a second primary besides node ${primary}`;
  yield { kind: "log", severity: "WARNING", message };
  yield { kind: "change", statuses: new Map([[node.id, "down"]]) };
  yield { kind: "record" };
  yield* finishTransition(primary);
  return "second_primary";
}

function* restore(id: NodeId, before: ClusterState): Steps<Outcome> {
  const node = before.nodes[id];
  if (node?.status !== "quarantine") return yield* refuseFailback(id, node);
  if (replicates(before)) {
    // Only pgpool replicates here, and the node may have missed a write.
    yield log(`node ${id} stays in quarantine: ${REFUSALS.behind}`);
    return "behind";
  }
  yield log(`=== Starting fail back. reconnect host ${formatAddress(node)} ===`);
  const restoresPrimary = before.primary === undefined && before.quarantinedPrimary === id;
  const primary = restoresPrimary ? id : before.primary;
  yield {
    kind: "change",
    statuses: new Map([[id, "waiting"]]),
    quarantinedPrimary: { is: restoresPrimary ? undefined : before.quarantinedPrimary },
    ongoing: { is: "failback" },
  };
  yield* finishTransition(primary);
  yield log(`=== Failback done. reconnect host ${formatAddress(node)} ===`);
  return "done";
}

function* syncStatus(
  {
    statuses,
    rejoinable = [],
    retired = [],
    primary: reportedPrimary,
    isSearching = false,
    lostPrimary,
    ongoing,
    byOperator,
  }: Extract<FailoverRequest, { readonly kind: "adopt" }>,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  // The local search may have found the primary while this request was queued.
  const isStillUp = before.primary !== undefined && statuses.get(before.primary) === "waiting";
  const primary = reportedPrimary ?? (isStillUp && !isSearching ? before.primary : undefined);
  const changed = [...statuses].filter(([id, reported]) => {
    const node = before.nodes[id];
    if (node === undefined || node.status === "unused" || reported === "unused") return false;
    return reported === "down" ? node.status !== "down" : !isLive(node);
  });
  // Clients may finish their work on a retired node, but never on a replaced primary.
  const writer = before.primary ?? before.quarantinedPrimary ?? primary ?? mainNode(before);
  const planned = [...statuses].filter(([id, reported]) => {
    const isNews = changed.some(([each]) => each === id) || before.nodes[id]?.wasDownAtStartup;
    return reported === "down" && retired.includes(id) && id !== writer && isNews;
  });
  const isQuarantined = before.quarantinedPrimary !== undefined;
  const isKnown =
    planned.length === 0 &&
    primary === before.primary &&
    (lostPrimary ?? before.lostPrimary) === before.lostPrimary &&
    rejoinable.join() === (before.rejoinable ?? []).join();
  if (changed.length === 0 && isKnown && !isQuarantined) return "nothing_to_do";
  // In a switchover, the leader waits until this pgpool has marked the primary down.
  const mayBeSwitchover = byOperator === true && hasBuiltinSwitchover(before, rules);
  if (mayBeSwitchover && lostPrimary !== undefined && lostPrimary === before.primary)
    yield { kind: "drain", node: lostPrimary, timeoutMs: SWITCHOVER_DRAIN_MS };
  if (planned.length > 0) yield { kind: "change", statuses: new Map(planned), byOperator: true };
  yield {
    kind: "change",
    statuses: new Map(changed.filter(([id]) => !planned.some(([each]) => each === id))),
    rejoinable,
    primary: { is: primary },
    lostPrimary,
    quarantinedPrimary: { is: undefined },
    ongoing: { is: ongoing },
  };
  yield { kind: "record" };
  return "done";
}

function* refuseFailback(id: NodeId, node: BackendNode | undefined): Steps<Outcome> {
  const status = node?.status ?? "unused";
  yield log(
    `invalid failback request, status: [${status}] of node id : ${id} is invalid for failback`,
  );
  return "nothing_to_do";
}

// ------------------------------------------------------------------ promotion

function* promote(id: NodeId, before: ClusterState, rules: FailoverRules): Steps<Outcome> {
  const node = before.nodes[id];
  if (node === undefined || !isLive(node) || !hasPrimary(before)) {
    yield log("failover: no backends are promoted");
    return "nothing_to_do";
  }
  const from = before.primary;
  // follow_primary_command may rewind or rebuild the old primary from this node.
  const runsScript = rules.follow_primary_command !== "" && before.mode === "streaming_replication";
  if (runsScript && from !== undefined && from !== id) {
    const plan = { from, to: id, refusal: `cannot promote node ${id}`, allowsFailedPrimary: true };
    const refusal = yield* checkCatchUp(plan);
    if (refusal !== undefined) return refusal;
    yield detachForSwitchover(from);
    const rollback = yield* completeCatchUp(plan);
    if (rollback !== undefined) return rollback;
  }
  const { state } = yield {
    kind: "change",
    primary: { is: id },
    ongoing: { is: "promote node operation" },
  };
  yield* followPrimary(id, before.primary, rules, state, "whether or not there is a command");
  yield* finishTransition(id);
  yield log(`=== Promotion done. promoted host ${formatAddress(node)} ===`);
  return "done";
}

function* searchPrimary(
  lost: NodeId | undefined,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  const { state, primary } = yield { kind: "find_primary" };
  if (primary === undefined || primary === before.primary) return "nothing_to_do";
  if (lost === undefined) {
    yield { kind: "change", primary: { is: primary } };
    return "done";
  }
  yield* followPrimary(primary, lost, rules, state);
  yield* awaitStandby(lost, primary, rules, state);
  yield* finishTransition(primary);
  return "done";
}

// ------------------------------------------------------------------ planned promotion by a script

/** When an operator detaches the primary, failover_command promotes the new main node. */
function planOf(
  { nodes, byOperator }: Extract<FailoverRequest, { readonly kind: "detach" }>,
  state: ClusterState,
  rules: FailoverRules,
): PlannedPromotion | undefined {
  const { primary: from, mode } = state;
  if (!byOperator || rules.failover_command === "" || mode !== "streaming_replication")
    return undefined;
  if (from === undefined || !nodes.includes(from) || rules.backends[from]?.flag.alwaysPrimary)
    return undefined;
  const to = state.nodes.find((node) => isLive(node) && !nodes.includes(node.id))?.id;
  if (to === undefined) return undefined;
  const refusal = `cannot detach node ${from}, because failover_command would promote node ${to}`;
  return { from, to, refusal, allowsFailedPrimary: true };
}

function* checkCatchUp({ refusal, ...request }: PlannedPromotion): Steps<Refusal | undefined> {
  const { failure } = yield { kind: "check_catch_up", ...request };
  if (failure === undefined) return undefined;
  return { ...(yield* fail(`${refusal}: ${failure}`)), detail: lagHint(request.to) };
}

/** Clients committed until the primary was detached. It is restored unless the target has those commits. */
function* completeCatchUp({ refusal, ...request }: PlannedPromotion): Steps<Refusal | undefined> {
  const { from } = request;
  yield { kind: "await_others" };
  const { state, failure } = yield { kind: "complete_catch_up", ...request };
  if (failure === undefined) return undefined;
  yield afterSwitchover(from, from, state);
  yield { kind: "record" };
  yield* finishTransition(from);
  const why = `${refusal}: ${failure}; node ${from} is still the primary`;
  return { ...(yield* fail(why)), detail: writesHint(request.to) };
}

function* forcePromotion(
  { node, former }: Extract<FailoverRequest, { readonly kind: "force" }>,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  // A failover may have ended while the request was in the queue.
  if (before.primary === node) return "done";
  if (before.primary !== undefined && before.primary !== former)
    return { why: `node ${before.primary} has become the primary meanwhile` };
  if (!before.nodes.some((each) => each.id === node && isLive(each))) return "nothing_to_do";
  const state = { ...withNode(before, former, { status: "up" }, 0), primary: former };
  const why = `forced promotion of node ${node}`;
  return yield* degenerate({
    nodes: [former],
    state,
    rules,
    why,
    nextPrimary: node,
    byOperator: true,
  });
}

// ------------------------------------------------------------------ built-in switchover

const detachForSwitchover = (primary: NodeId): FailoverEffect => ({
  kind: "change",
  statuses: new Map([[primary, "down"]]),
  byOperator: true,
  primary: { is: undefined },
  ongoing: { is: "failover" },
});

function* switchover(
  { from, to }: SwitchoverNodes,
  force: boolean,
  rules: FailoverRules,
): Steps<Outcome> {
  const { failure: refusal } = yield { kind: "prepare_switchover", from, to, force };
  if (refusal !== undefined) return yield* fail(`cannot switch over to node ${to}: ${refusal}`);
  yield log(`=== Starting switchover from node ${from} to node ${to} ===`);
  yield { kind: "drain", node: from, timeoutMs: SWITCHOVER_DRAIN_MS };
  yield detachForSwitchover(from);
  yield { kind: "record" };
  yield { kind: "await_others", drainMs: SWITCHOVER_DRAIN_MS };
  const result = yield { kind: "execute_switchover", from, to };
  let { state, primary } = result;
  if (primary === undefined) {
    const lost = { node: from, mayReturn: true, inSwitchover: true };
    ({ state, primary } = yield { kind: "find_primary", lost });
  } else {
    yield afterSwitchover(from, primary, state);
    ({ state } = yield { kind: "record" });
  }
  if (primary !== from) yield* followPrimary(primary, from, rules, state);
  yield* finishTransition(primary);
  if (primary === to) {
    yield log(`=== Switchover done. node ${to} is the primary ===`);
    return "done";
  }
  const { failure = "the promotion did not complete", hint } = result;
  const now = primary === undefined ? "there is no primary yet" : `node ${primary} is the primary`;
  const failed = yield* fail(`switchover to node ${to} failed: ${failure}; ${now}`);
  return hint === undefined ? failed : { ...failed, detail: hint };
}

/**
 * The old primary is attached at once after a rollback, and otherwise when it streams. If it is
 * already an attached standby, only the journal of the switchover was left.
 */
export function afterSwitchover(
  from: NodeId,
  primary: NodeId,
  { nodes }: ClusterState,
): Extract<FailoverEffect, { readonly kind: "change" }> {
  const old = nodes[from];
  const hasRejoined = old !== undefined && isLive(old) && old.serverRole === "standby";
  const statuses = new Map<NodeId, NodeStatus>(hasRejoined ? [] : [[from, "down"]]);
  statuses.set(primary, "waiting");
  return { kind: "change", statuses, awaited: primary !== from, primary: { is: primary } };
}

function* fail(why: string): Steps<Refusal> {
  yield { kind: "log", severity: "WARNING", message: why };
  return { why };
}

// ------------------------------------------------------------------ external promotion

function* applyPrimaryChange(
  { primary, deposed }: PrimaryChange,
  before: ClusterState,
  rules: FailoverRules,
): Steps<Outcome> {
  if (primary === before.primary || before.primary === undefined) return "nothing_to_do";
  const former = before.primary;
  if (primary !== undefined) {
    // The new primary may have been lost meanwhile.
    if (!before.nodes.some((node) => node.id === primary && isLive(node))) return "nothing_to_do";
    const shouldDetach = deposed !== undefined && mayBeDetached(deposed, before, rules);
    yield* usePromotedPrimary(primary, shouldDetach ? deposed : undefined);
    return "done";
  }
  yield log(`node ${former} has become a standby: waiting for a new primary`);
  yield { kind: "change", primary: { is: undefined } };
  const found = yield { kind: "find_primary" };
  if (found.primary !== undefined) yield* finishTransition(found.primary);
  return "done";
}

/**
 * Switches to an externally promoted primary. Runs no command, since the external tool also
 * repoints the standbys.
 */
function* usePromotedPrimary(primary: NodeId, deposed: NodeId | undefined): Steps<void> {
  yield log(`node ${primary} was promoted externally`);
  const change = { kind: "change", primary: { is: primary } } as const;
  if (deposed === undefined) yield change;
  else {
    yield { ...change, statuses: new Map([[deposed, "down"]]), awaited: true };
    yield { kind: "record" };
  }
  yield* finishTransition(primary);
}

/**
 * After an external promotion, the lost primary is expected to become a standby. It is attached
 * once it streams.
 */
function* awaitStandby(
  lost: NodeId | undefined,
  primary: NodeId | undefined,
  rules: FailoverRules,
  { mode, nodes }: ClusterState,
): Steps<void> {
  if (mode !== "streaming_replication") return;
  const promotesInternally = rules.failover_command !== "" || rules.failover_method === "promote";
  if (promotesInternally || lost === undefined || primary === undefined || lost === primary) return;
  const node = nodes[lost];
  if (node?.status !== "down" || node.isRetired === true) return;
  yield { kind: "change", statuses: new Map([[lost, "down"]]), awaited: true };
}

// ------------------------------------------------------------------ shared steps

/** Detaches the standbys, then runs follow_primary_command for every down node in id order. */
function* followPrimary(
  primary: NodeId | undefined,
  oldPrimary: NodeId | undefined,
  rules: FailoverRules,
  state: ClusterState,
  always?: "whether or not there is a command",
): Steps<void> {
  const template = rules.follow_primary_command;
  if (primary === undefined || state.mode !== "streaming_replication") return;
  if (template === "" && always === undefined) return;
  const others = state.nodes.filter((node) => isLive(node) && node.id !== primary);
  for (const node of others) {
    yield log(`starting follow degeneration. shutdown host ${formatAddress(node)}`);
  }
  const after = yield {
    kind: "change",
    statuses: new Map(others.map(({ id }) => [id, "down"])),
    primary: { is: primary },
  };
  yield { kind: "record" };
  yield log(`failover: ${others.length} follow backends have been degenerated`);
  if (template === "") return;
  const roles = { newMain: primary, oldMain: oldPrimary, oldPrimary };
  const runs = after.state.nodes
    .filter(({ status }) => status === "down")
    .map(({ id }) => ({ node: id, text: expandCommand(template, id, roles, rules) }));
  if (runs.length > 0) yield { kind: "follow", runs };
}

function* finishTransition(primary: NodeId | undefined): Steps<void> {
  const { state } = yield { kind: "change", primary: { is: primary }, ongoing: { is: undefined } };
  if (hasPrimary(state)) yield log(`failover: set new primary node: ${primary ?? -1}`);
  yield log(`failover: set new main node: ${mainNode(state) ?? -1}`);
}

function* run(template: string, node: NodeId, roles: Roles, rules: FailoverRules): Steps<void> {
  if (template === "") return;
  yield { kind: "run", text: expandCommand(template, node, roles, rules) };
}

const mayBeDetached = (id: NodeId, state: ClusterState, { backends }: FailoverRules): boolean => {
  const node = state.nodes[id];
  if (node === undefined || !isDetachable(node)) return false;
  return backends[id]?.flag.allowToFailover !== false;
};

const formatAddress = ({ hostname, port }: BackendNode): string => `${hostname}(${port})`;

function log(message: string, detail?: string): FailoverEffect {
  const effect = { kind: "log", severity: "LOG", message } as const;
  return detail === undefined ? effect : { ...effect, detail };
}
