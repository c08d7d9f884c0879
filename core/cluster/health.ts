/**
 * The health check of one node as a state machine: it decides when to try and to retry, when to detach the
 * node, and keeps the numbers for SHOW pool_health_check_stats. It has no timer: `wakeAt` says when the
 * next step is due.
 */

import { NEVER_CHECKED } from "../admin/show_nodes.ts";
import type { HealthCheckView } from "../admin/view.ts";
import type { LogSeverity } from "../base/ports.ts";
import type { NodeId, NodeStatus } from "../base/state.ts";
import type { BackendConfig } from "../config/schema.ts";

/**
 * The parameters of one node, which a BackendConfig has. They are read at each step, so a reload takes
 * effect at once.
 */
type HealthSettings = Pick<
  BackendConfig,
  | "health_check_period"
  | "health_check_timeout"
  | "health_check_max_retries"
  | "health_check_retry_delay"
>;

/** The facts about the node at this step. */
export type HealthFacts = {
  readonly node: NodeId;
  readonly settings: HealthSettings;
  readonly status: NodeStatus;
  /** `backend_flagN`. */
  readonly allowToFailover: boolean;
  /** An answer ends a quarantine. It does not where pgpool replicates, as the node may have missed a write. */
  readonly mayRestore: boolean;
  /** The node is down but streams from the primary again, and auto_failback is on. */
  readonly streamsAgain: boolean;
  /** `auto_failback_interval` in milliseconds. */
  readonly autoFailbackIntervalMs: number;
  /** Milliseconds of a clock that does not change when the machine's clock is set. */
  readonly now: number;
  /** Milliseconds since the epoch, for the statistics. */
  readonly timeOfDay: number;
};

export type HealthEvent =
  /** The time of `wakeAt` has come, or the node or its settings have changed. */
  | { readonly kind: "tick" }
  | { readonly kind: "answered" }
  /**
   * pgpool lacks a resource for the connection, such as a file descriptor. That says nothing about the
   * server.
   */
  | { readonly kind: "lacking"; readonly why: string }
  | { readonly kind: "failed"; readonly why: string; readonly timedOut: boolean };

export type HealthEffect =
  /**
   * Connect once, within this time (0 for no limit). The next event must be `answered`, `failed` or
   * `lacking`.
   */
  | { readonly kind: "try"; readonly timeoutMs: number }
  | {
      readonly kind: "log";
      readonly severity: LogSeverity;
      readonly message: string;
      readonly detail?: string;
    }
  /**
   * With `switchover` sessions that do not use the node stay connected. In Pgpool-II a time-out ends them.
   */
  | { readonly kind: "detach"; readonly switchover: boolean; readonly why: string }
  /** Attach the node: `restore` ends a quarantine, else it is for auto_failback. */
  | { readonly kind: "attach"; readonly restore: boolean };

type HealthPhase =
  | { readonly name: "resting"; readonly wakeAt: number }
  | Round<"trying">
  | (Round<"pausing"> & { readonly wakeAt: number });

/**
 * `failback` and `look` are for a node that is down: to attach it because it streams again, or only to show
 * whether it answers.
 */
type Purpose = "check" | "failback" | "look";

type Round<N extends string> = {
  readonly name: N;
  readonly since: number;
  readonly retries: number;
  readonly purpose: Purpose;
};

export type HealthState = {
  readonly phase: HealthPhase;
  /**
   * Whether the server answered the last try, for the column `pg_status`. Undefined before the first one.
   */
  readonly answers: boolean | undefined;
  /** The resource that pgpool lacked at the last try; undefined when it lacked none. */
  readonly lack: string | undefined;
  /** The earliest time of the next auto_failback. */
  readonly nextFailbackAt: number;
  readonly stats: HealthCheckView;
};

/** The results of a node's health checks, for SHOW and PCP. */
export type NodeHealth = {
  /** Undefined while the node is not checked. */
  readonly stats: HealthCheckView | undefined;
  /** Whether its server answered last; undefined while nothing asks it. */
  readonly answers: boolean | undefined;
};

type Step = readonly [HealthState, readonly HealthEffect[]];

/** The interval in milliseconds of looking whether a reload has turned the check on. */
const OFF_MS = 30_000;

/** The pause in milliseconds between the checks of a node in quarantine when health checks are off. */
const QUARANTINE_MS = 1000;

/** The pause in milliseconds after a check for which pgpool lacked a resource. */
const LACK_MS = 1000;

/** The time limit in milliseconds for a node that is down when health checks are off. */
const LOOK_MS = 10_000;

/** The state at the start. The first step begins a check at once. */
export const healthAtStart: HealthState = {
  phase: { name: "resting", wakeAt: 0 },
  answers: undefined,
  lack: undefined,
  nextFailbackAt: 0,
  stats: NEVER_CHECKED,
};

export function stepHealth(state: HealthState, event: HealthEvent, facts: HealthFacts): Step {
  const { phase } = state;
  switch (phase.name) {
    case "resting":
      if (event.kind !== "tick" || facts.now < phase.wakeAt) return [state, []];
      return beginRound(state, facts);
    case "pausing":
      if (event.kind !== "tick" || facts.now < phase.wakeAt) return [state, []];
      return [{ ...state, phase: trying(phase) }, [tryOnce(facts, phase.purpose)]];
    case "trying":
      if (event.kind === "lacking") return lacking(state, phase, event.why, facts);
      if (event.kind === "answered") return answered(unhindered(state), phase, facts);
      if (event.kind === "failed") return failed(unhindered(state), phase, event, facts);
      return [state, []];
  }
}

/** Makes the next check due at once, because the node or its settings have changed. */
export const hurried = (state: HealthState): HealthState =>
  state.phase.name === "resting" ? { ...state, phase: { name: "resting", wakeAt: 0 } } : state;

/** Forgets the result of the last check, because a client's connection was refused. */
export const refuted = (state: HealthState): HealthState =>
  state.answers === true ? { ...state, answers: false } : state;

/** The time of the next event `tick`; undefined while a try is under way. */
export const wakeAt = ({ phase }: HealthState): number | undefined =>
  phase.name === "trying" ? undefined : phase.wakeAt;

function beginRound(state: HealthState, facts: HealthFacts): Step {
  const { settings, status, now } = facts;
  const endsQuarantine = status === "quarantine" && facts.mayRestore;
  if ((settings.health_check_period <= 0 && !endsQuarantine) || status === "unused") {
    return [{ ...state, answers: undefined, phase: { name: "resting", wakeAt: now + OFF_MS } }, []];
  }
  const purpose = purposeOf(state, facts);
  const total = state.stats.total + 1;
  const counted = { ...state.stats, total, lastCheck: facts.timeOfDay };
  const stats =
    purpose === "check"
      ? counted
      : { ...counted, skip: counted.skip + 1, lastSkip: facts.timeOfDay };
  const phase = { name: "trying", since: now, retries: 0, purpose } as const;
  return [{ ...state, stats, phase }, [tryOnce(facts, purpose)]];
}

function purposeOf(state: HealthState, { status, streamsAgain, now }: HealthFacts): Purpose {
  if (status !== "down") return "check";
  return streamsAgain && now >= state.nextFailbackAt ? "failback" : "look";
}

function answered(state: HealthState, phase: Round<"trying">, facts: HealthFacts): Step {
  const { node, now, status } = facts;
  const effects: HealthEffect[] = [];
  if (phase.retries > 0) {
    effects.push(log("LOG", `health check retrying on DB node: ${node} succeeded`));
  }
  const well = { ...state, answers: true };
  if (phase.purpose === "look") return [ended(well, phase, facts), effects];
  if (phase.purpose === "failback") {
    if (status !== "down") return [rest(well, facts), effects]; // it was attached meanwhile
    effects.push(log("LOG", `request auto failback, node id:${node}`));
    effects.push({ kind: "attach", restore: false });
    const nextFailbackAt = now + facts.autoFailbackIntervalMs;
    return [rest({ ...well, nextFailbackAt }, facts), effects];
  }
  if (status === "quarantine") effects.push({ kind: "attach", restore: true });
  const stats = timed(state.stats, phase, now);
  const counted = { ...stats, success: stats.success + 1, lastSuccess: facts.timeOfDay };
  return [ended({ ...well, stats: counted }, phase, facts), effects];
}

/** Tries again soon. This does not count as a retry, and is logged once for each reason. */
function lacking(
  state: HealthState,
  phase: Round<"trying">,
  why: string,
  { node, now }: HealthFacts,
): Step {
  const pausing: HealthPhase = { ...phase, name: "pausing", wakeAt: now + LACK_MS };
  const message = `health check of node ${node} could not be made`;
  const told = why === state.lack ? [] : [log("WARNING", message, why)];
  return [{ ...state, lack: why, phase: pausing }, told];
}

const unhindered = (state: HealthState): HealthState =>
  state.lack === undefined ? state : { ...state, lack: undefined };

function failed(
  state: HealthState,
  phase: Round<"trying">,
  event: HealthEvent & { readonly kind: "failed" },
  facts: HealthFacts,
): Step {
  const { node, now, settings } = facts;
  const ill = { ...state, answers: false };
  if (phase.purpose === "look") return [ended(ill, phase, facts), []];
  // Without health checks a try can only end a quarantine, also when the node was attached meanwhile.
  const isOn = settings.health_check_period > 0;
  if (isOn && phase.retries < settings.health_check_max_retries) {
    const retries = phase.retries + 1;
    const wakeAt = now + settings.health_check_retry_delay * 1000;
    const { stats } = state;
    const counted =
      phase.purpose === "failback"
        ? stats
        : { ...stats, retry: stats.retry + 1, maxRetry: Math.max(stats.maxRetry, retries) };
    const message = `health check retrying on DB node: ${node} (round:${retries})`;
    const pausing: HealthPhase = { ...phase, name: "pausing", retries, wakeAt };
    return [{ ...ill, stats: counted, phase: pausing }, [log("LOG", message, event.why)]];
  }
  if (phase.purpose === "failback") return [rest(ill, facts), []];
  const stats = timed(state.stats, phase, now);
  const counted = { ...stats, fail: stats.fail + 1, lastFail: facts.timeOfDay };
  return [rest({ ...ill, stats: counted }, facts), isOn ? verdict(event, facts) : []];
}

/** What happens to a node after its last try has failed. */
function verdict(
  { why, timedOut }: HealthEvent & { readonly kind: "failed" },
  { node, status, allowToFailover }: HealthFacts,
): readonly HealthEffect[] {
  if (status !== "up" && status !== "waiting") return []; // in quarantine, or detached meanwhile
  if (!allowToFailover) {
    const message = `health check failed on node ${node} but failover is disallowed for the node`;
    return [log("LOG", message, why)];
  }
  const message = `health check failed on node ${node} (timeout:${timedOut ? 1 : 0})`;
  return [log("LOG", message, why), { kind: "detach", switchover: !timedOut, why }];
}

const trying = ({ since, retries, purpose }: Round<"pausing">): Round<"trying"> => ({
  name: "trying",
  since,
  retries,
  purpose,
});

const rest = (state: HealthState, { settings, now }: HealthFacts): HealthState => ({
  ...state,
  phase: { name: "resting", wakeAt: now + (settings.health_check_period * 1000 || QUARANTINE_MS) },
});

/**
 * Begins the next round at once when the status of the node has changed during this one, because it was
 * attached, or streams again.
 */
function ended(state: HealthState, { purpose }: Round<"trying">, facts: HealthFacts): HealthState {
  const next = purposeOf(state, facts);
  return next === purpose || next === "look"
    ? rest(state, facts)
    : { ...state, phase: { name: "resting", wakeAt: facts.now } };
}

/** A try without consequences has a short time limit, so that it does not delay the next one. */
function tryOnce({ settings }: HealthFacts, purpose: Purpose): HealthEffect {
  const timeoutMs = settings.health_check_timeout * 1000;
  return { kind: "try", timeoutMs: purpose === "look" && timeoutMs === 0 ? LOOK_MS : timeoutMs };
}

/** The duration of a round, its retries and pauses included. */
function timed(stats: HealthCheckView, { since }: Round<"trying">, now: number): HealthCheckView {
  const ms = now - since;
  const first = stats.success + stats.fail === 0;
  return {
    ...stats,
    totalDurationMs: stats.totalDurationMs + ms,
    maxDurationMs: Math.max(stats.maxDurationMs, ms),
    minDurationMs: first ? ms : Math.min(stats.minDurationMs, ms),
  };
}

function log(severity: LogSeverity, message: string, detail?: string): HealthEffect {
  return detail === undefined
    ? { kind: "log", severity, message }
    : { kind: "log", severity, message, detail };
}
