/**
 * Per-node health check state machine. Decides when to probe, retry and detach, and maintains the
 * counters for SHOW pool_health_check_stats. The caller schedules the next step at `wakeAt`.
 */

import type { LogSeverity } from "../../base/ports.ts";
import type { NodeId, NodeStatus } from "../../base/state.ts";
import type { BackendConfig } from "../../config/schema.ts";
import type { LockReport } from "../diagnosis/lock_chains.ts";

/**
 * Times are milliseconds since the epoch, undefined before the first such event. Durations are
 * milliseconds.
 */
export type HealthCheckView = {
  readonly total: number;
  readonly success: number;
  readonly fail: number;
  readonly skip: number;
  readonly retry: number;
  readonly maxRetry: number;
  readonly totalDurationMs: number;
  readonly maxDurationMs: number;
  readonly minDurationMs: number;
  readonly lastCheck: number | undefined;
  readonly lastSuccess: number | undefined;
  readonly lastSkip: number | undefined;
  readonly lastFail: number | undefined;
};

/** The statistics of a node without health checks. */
export const NEVER_CHECKED: HealthCheckView = {
  total: 0,
  success: 0,
  fail: 0,
  skip: 0,
  retry: 0,
  maxRetry: 0,
  totalDurationMs: 0,
  maxDurationMs: 0,
  minDurationMs: 0,
  lastCheck: undefined,
  lastSuccess: undefined,
  lastSkip: undefined,
  lastFail: undefined,
};

/** Read at every step, so a reload takes effect immediately. */
type HealthSettings = Pick<
  BackendConfig,
  | "health_check_period"
  | "health_check_timeout"
  | "health_check_max_retries"
  | "health_check_retry_delay"
>;

export type HealthInput = {
  readonly node: NodeId;
  readonly settings: HealthSettings;
  /** `health_check_retry_timeout` in milliseconds; 0 means no limit. */
  readonly retryTimeoutMs: number;
  readonly status: NodeStatus;
  /** `backend_flagN`. */
  readonly allowToFailover: boolean;
  /**
   * Whether a successful check ends a quarantine. False when pgpool replicates, since the node may
   * have missed a write.
   */
  readonly mayRestore: boolean;
  /** The lease on the primary has expired, which starts a quarantine without a vote on a failover. */
  readonly isLeaseExpired?: boolean;
  /** The node is down but streams from the primary again, and auto_failback is on. */
  readonly streamsAgain: boolean;
  /** `auto_failback_interval` in milliseconds. */
  readonly autoFailbackIntervalMs: number;
  /** Monotonic time in milliseconds. */
  readonly now: number;
  /** Milliseconds since the epoch, for the statistics. */
  readonly timeOfDay: number;
};

export type HealthEvent =
  /** `wakeAt` was reached, or the node or its settings changed. */
  | { readonly kind: "tick" }
  | { readonly kind: "succeeded" }
  /** Local resource exhaustion, such as no file descriptors. Implies nothing about the server. */
  | { readonly kind: "resource_error"; readonly why: string }
  | { readonly kind: "failed"; readonly why: string; readonly timedOut: boolean };

export type HealthEffect =
  /**
   * Connect once with this timeout (0 disables it). The next event must be "succeeded", "failed" or
   * "resource_error".
   */
  | { readonly kind: "try"; readonly timeoutMs: number }
  | {
      readonly kind: "log";
      readonly severity: LogSeverity;
      readonly message: string;
      readonly detail?: string;
    }
  /**
   * With `switchover`, sessions that do not use the node stay connected. In Pgpool-II a timeout
   * terminates them.
   */
  | { readonly kind: "detach"; readonly switchover: boolean; readonly why: string }
  /** Attach the node: `restore` ends a quarantine, else it is for auto_failback. */
  | { readonly kind: "attach"; readonly restore: boolean };

type HealthPhase =
  | { readonly name: "idle"; readonly wakeAt: number }
  | Round<"trying">
  | (Round<"pausing"> & { readonly wakeAt: number });

/**
 * For a down node, "failback" attaches it because it streams again, and "probe" only updates its
 * reachability.
 */
type Purpose = "check" | "failback" | "probe";

type Round<N extends string> = {
  readonly name: N;
  readonly since: number;
  readonly retries: number;
  readonly purpose: Purpose;
};

export type HealthState = {
  readonly phase: HealthPhase;
  /** Result of the last probe, for the `pg_status` column. Undefined before the first. */
  readonly isReachable: boolean | undefined;
  /** The local resource error of the last probe, if any. */
  readonly resourceError: string | undefined;
  /** The earliest time of the next auto_failback. */
  readonly nextFailbackAt: number;
  readonly stats: HealthCheckView;
};

/** The results of a node's health checks, for SHOW and PCP. */
export type NodeHealth = {
  /** Undefined while the node is not checked. */
  readonly stats: HealthCheckView | undefined;
  /** Result of the last probe; undefined while the node is not checked. */
  readonly isReachable: boolean | undefined;
  /** Set while statements are slow. */
  readonly locks?: LockReport | undefined;
};

type Step = readonly [HealthState, readonly HealthEffect[]];

/** How often to check whether a reload enabled health checks. */
const DISABLED_POLL_MS = 30_000;

/** Probe interval for a quarantined node when health checks are disabled. */
const QUARANTINE_INTERVAL_MS = 1000;

const RESOURCE_RETRY_MS = 1000;

/** Timeout for probing a down node when health_check_timeout is 0. */
const DOWN_PROBE_TIMEOUT_MS = 10_000;

/** The first step starts a check immediately. */
export const initialHealth: HealthState = {
  phase: { name: "idle", wakeAt: 0 },
  isReachable: undefined,
  resourceError: undefined,
  nextFailbackAt: 0,
  stats: NEVER_CHECKED,
};

export function stepHealth(state: HealthState, event: HealthEvent, input: HealthInput): Step {
  const { phase } = state;
  switch (phase.name) {
    case "idle":
      if (event.kind !== "tick" || input.now < phase.wakeAt) return [state, []];
      return beginRound(state, input);
    case "pausing":
      if (event.kind !== "tick" || input.now < phase.wakeAt) return [state, []];
      return [{ ...state, phase: retryPhase(phase) }, [tryOnce(input, phase.purpose)]];
    case "trying":
      if (event.kind === "resource_error") return onResourceError(state, phase, event.why, input);
      if (event.kind === "succeeded") return onSuccess(clearResourceError(state), phase, input);
      if (event.kind === "failed") return onFailure(clearResourceError(state), phase, event, input);
      return [state, []];
  }
}

/** Called when the node or its settings change. */
export const scheduleNow = (state: HealthState): HealthState =>
  state.phase.name === "idle" ? { ...state, phase: { name: "idle", wakeAt: 0 } } : state;

/** Overrides the last successful check after a client's connection was refused. */
export const markUnreachable = (state: HealthState): HealthState =>
  state.isReachable === true ? { ...state, isReachable: false } : state;

/** Time of the next "tick" event; undefined while a probe is in progress. */
export const wakeAt = ({ phase }: HealthState): number | undefined =>
  phase.name === "trying" ? undefined : phase.wakeAt;

function beginRound(state: HealthState, input: HealthInput): Step {
  const { settings, status, now } = input;
  const endsQuarantine = status === "quarantine" && input.mayRestore;
  if ((settings.health_check_period <= 0 && !endsQuarantine) || status === "unused") {
    return [
      {
        ...state,
        isReachable: undefined,
        phase: { name: "idle", wakeAt: now + DISABLED_POLL_MS },
      },
      [],
    ];
  }
  const purpose = purposeOf(state, input);
  const total = state.stats.total + 1;
  const counted = { ...state.stats, total, lastCheck: input.timeOfDay };
  const stats =
    purpose === "check"
      ? counted
      : { ...counted, skip: counted.skip + 1, lastSkip: input.timeOfDay };
  const phase = { name: "trying", since: now, retries: 0, purpose } as const;
  return [{ ...state, stats, phase }, [tryOnce(input, purpose)]];
}

function purposeOf(state: HealthState, { status, streamsAgain, now }: HealthInput): Purpose {
  if (status !== "down") return "check";
  return streamsAgain && now >= state.nextFailbackAt ? "failback" : "probe";
}

function onSuccess(state: HealthState, phase: Round<"trying">, input: HealthInput): Step {
  const { node, now, status } = input;
  const effects: HealthEffect[] = [];
  if (phase.retries > 0) {
    effects.push(log("LOG", `health check retrying on DB node: ${node} succeeded`));
  }
  const healthy = { ...state, isReachable: true };
  if (phase.purpose === "probe") return [finishRound(healthy, phase, input), effects];
  if (phase.purpose === "failback") {
    if (status !== "down") return [scheduleNext(healthy, input), effects]; // it was attached meanwhile
    effects.push(log("LOG", `request auto failback, node id:${node}`));
    effects.push({ kind: "attach", restore: false });
    const nextFailbackAt = now + input.autoFailbackIntervalMs;
    return [scheduleNext({ ...healthy, nextFailbackAt }, input), effects];
  }
  if (status === "quarantine") effects.push({ kind: "attach", restore: true });
  const stats = recordDuration(state.stats, phase, now);
  const counted = { ...stats, success: stats.success + 1, lastSuccess: input.timeOfDay };
  return [finishRound({ ...healthy, stats: counted }, phase, input), effects];
}

/** Tries again soon. This does not count as a retry, and is logged once for each reason. */
function onResourceError(
  state: HealthState,
  phase: Round<"trying">,
  why: string,
  { node, now }: HealthInput,
): Step {
  const pausing: HealthPhase = { ...phase, name: "pausing", wakeAt: now + RESOURCE_RETRY_MS };
  const message = `could not run the health check of node ${node}`;
  const effects = why === state.resourceError ? [] : [log("WARNING", message, why)];
  return [{ ...state, resourceError: why, phase: pausing }, effects];
}

const clearResourceError = (state: HealthState): HealthState =>
  state.resourceError === undefined ? state : { ...state, resourceError: undefined };

function onFailure(
  state: HealthState,
  phase: Round<"trying">,
  event: HealthEvent & { readonly kind: "failed" },
  input: HealthInput,
): Step {
  const { node, now, settings } = input;
  const unhealthy = { ...state, isReachable: false };
  if (phase.purpose === "probe") return [finishRound(unhealthy, phase, input), []];
  // With health checks disabled, a probe can only end a quarantine, even if the node was attached
  // meanwhile.
  const isOn = settings.health_check_period > 0;
  if (isOn && mayRetry(phase, input)) {
    const retries = phase.retries + 1;
    const wakeAt = now + settings.health_check_retry_delay * 1000;
    const { stats } = state;
    const counted =
      phase.purpose === "failback"
        ? stats
        : { ...stats, retry: stats.retry + 1, maxRetry: Math.max(stats.maxRetry, retries) };
    const message = `health check retrying on DB node: ${node} (round:${retries})`;
    const pausing: HealthPhase = { ...phase, name: "pausing", retries, wakeAt };
    return [{ ...unhealthy, stats: counted, phase: pausing }, [log("LOG", message, event.why)]];
  }
  if (phase.purpose === "failback") return [scheduleNext(unhealthy, input), []];
  const stats = recordDuration(state.stats, phase, now);
  const counted = { ...stats, fail: stats.fail + 1, lastFail: input.timeOfDay };
  return [
    scheduleNext({ ...unhealthy, stats: counted }, input),
    isOn ? failureEffects(event, input) : [],
  ];
}

/** Attempts that time out take far longer than refused ones, so the count alone is a poor limit. */
function mayRetry({ since, retries }: Round<"trying">, input: HealthInput): boolean {
  const { settings, retryTimeoutMs, now } = input;
  // A single attempt proves nothing if pgpool itself was suspended during it.
  const isExpired = retryTimeoutMs > 0 && retries > 0 && now - since >= retryTimeoutMs;
  return retries < settings.health_check_max_retries && !isExpired;
}

/** Effects after the final retry fails. */
function failureEffects(
  { why, timedOut }: HealthEvent & { readonly kind: "failed" },
  { node, status, allowToFailover, isLeaseExpired }: HealthInput,
): readonly HealthEffect[] {
  const needsVote = status === "quarantine" && isLeaseExpired === true;
  if (status !== "up" && status !== "waiting" && !needsVote) return []; // already reported
  if (!allowToFailover) {
    const message = `health check failed on node ${node} but failover is disallowed for the node`;
    return [log("LOG", message, why)];
  }
  const message = `health check failed on node ${node} (timeout:${timedOut ? 1 : 0})`;
  return [log("LOG", message, why), { kind: "detach", switchover: !timedOut, why }];
}

const retryPhase = ({ since, retries, purpose }: Round<"pausing">): Round<"trying"> => ({
  name: "trying",
  since,
  retries,
  purpose,
});

const scheduleNext = (state: HealthState, { settings, now }: HealthInput): HealthState => ({
  ...state,
  phase: {
    name: "idle",
    wakeAt: now + (settings.health_check_period * 1000 || QUARANTINE_INTERVAL_MS),
  },
});

/**
 * Starts the next round immediately if the node was attached or resumed streaming during this one.
 */
function finishRound(
  state: HealthState,
  { purpose }: Round<"trying">,
  input: HealthInput,
): HealthState {
  const next = purposeOf(state, input);
  return next === purpose || next === "probe"
    ? scheduleNext(state, input)
    : { ...state, phase: { name: "idle", wakeAt: input.now } };
}

/** An informational probe always has a timeout, so it cannot block the next check. */
function tryOnce({ settings }: HealthInput, purpose: Purpose): HealthEffect {
  const timeoutMs = settings.health_check_timeout * 1000;
  return {
    kind: "try",
    timeoutMs: purpose === "probe" && timeoutMs === 0 ? DOWN_PROBE_TIMEOUT_MS : timeoutMs,
  };
}

/** A round's duration includes its retries and retry delays. */
function recordDuration(
  stats: HealthCheckView,
  { since }: Round<"trying">,
  now: number,
): HealthCheckView {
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
