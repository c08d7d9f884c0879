/**
 * Finds the next primary (or main node) for sessions and logins during a failover. A session
 * switches as soon as the control plane selects a node that it is connected to. It reconnects only
 * if the lost connection had no state besides committed data and replayable settings.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable, PgpoolError } from "../../core/base/errors.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { BackendNode, ClusterState, NodeId } from "../../core/base/state.ts";
import { isLive, settledPrimaryOrMain, unreplacedPrimary } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "../server/backend.ts";
import { isDraining } from "../server/draining.ts";
import { IdentityReplaced } from "../server/login_identity.ts";
import { isTooManyConnections } from "../server/login_refused.ts";
import { SettingsLost } from "./replay_settings.ts";

/** How long a statement or login waits for a primary. */
export const PRIMARY_WAIT_MS = 30_000;
export const RETRY_MS = 250;
/** Per connection attempt. The next one may target another node, if the primary has changed. */
const ATTEMPT_TIMEOUT_MS = 5000;
/** Timeout for probing whether the lost primary is back. */
const RETURN_TIMEOUT_MS = 1000;
/**
 * After the primary is quarantined, the other pgpools usually agree on a failover within this time.
 */
const CONSENSUS_WAIT_MS = 5000;

export interface ClusterWatch {
  readonly state: ClusterState;
  readonly timeOfDay: Clock;
  readonly steadyClock: Clock;
  /** An external tool promotes a standby, after its own failure detection delay. */
  readonly hasExternalFailover?: boolean;
  /** How long built-in promotion waits for this primary to restart. Undefined if it is not used. */
  promotionDelayMs?(primary: NodeId): number | undefined;
  /** Resolves on the next cluster change or after `timeoutMs`. */
  stateChanged(timeoutMs: number): Promise<void>;
}

interface WaitingClient {
  /** Whether the client has disconnected or has a primary. */
  isOver(): boolean;
  /** Switches to the primary if already connected to it. */
  follow(): void;
  /** Switches to any live node, even a read-only one. Rejects like `open`. */
  acceptAnyNode(timeoutMs: number): Promise<void>;
  /** Whether the session can continue on the connection that `open` would give, without losing anything. */
  mayAdopt(node: NodeId): boolean;
  /** Whether this node is the lost one, which may get a successor, or the session has a connection to it. */
  mayFollowLater(node: NodeId): boolean;
  /** Whether the lost node accepts writes again, so no failover will follow. False on timeout. */
  hasReturned(node: NodeId, timeoutMs: number): Promise<boolean>;
  /** Rejects on timeout. */
  open(node: NodeId, timeoutMs: number): Promise<Backend>;
  adopt(backend: Backend): void;
}

/** Returns the error, or undefined if the client has a primary or has disconnected. */
export async function findPrimary(
  client: WaitingClient,
  cluster: ClusterWatch,
): Promise<PgpoolError | undefined> {
  let deadline = cluster.steadyClock() + PRIMARY_WAIT_MS;
  let failure: PgpoolError | undefined;
  for (;;) {
    if (isDraining(cluster.state)) deadline = cluster.steadyClock() + PRIMARY_WAIT_MS;
    client.follow();
    if (client.isOver()) return undefined;
    const remainingMs = deadline - cluster.steadyClock();
    const node = settledPrimaryOrMain(cluster.state);
    if (node !== undefined && !client.mayAdopt(node)) {
      if (remainingMs <= 0 || !client.mayFollowLater(node)) return settingsLost(node);
      const { state } = cluster;
      const hasReturned = !isDraining(state) && (await client.hasReturned(node, RETURN_TIMEOUT_MS));
      if (hasReturned && cluster.state === state && !client.isOver()) return settingsLost(node);
    } else if (remainingMs <= 0) {
      try {
        await client.acceptAnyNode(ATTEMPT_TIMEOUT_MS);
      } catch (error) {
        if (error instanceof SettingsLost) failure = error;
      }
      return client.isOver() ? undefined : (failure ?? noWritableNode());
    } else if (node !== undefined) {
      try {
        const { primary } = cluster.state;
        const backend = await client.open(node, Math.min(remainingMs, ATTEMPT_TIMEOUT_MS));
        // Meanwhile the client may have left, or the node may be detached or promoted.
        const { state } = cluster;
        const isOutdated = settledPrimaryOrMain(state) !== node || state.primary !== primary;
        if (client.isOver() || isOutdated) backend.close();
        else client.adopt(backend);
        client.follow();
        if (client.isOver()) return undefined;
      } catch (error) {
        failure = error instanceof PgpoolError ? error : undefined;
        if (error instanceof BackendRefused && !error.isTemporary) return error;
        if (error instanceof IdentityReplaced) return error;
        if (error instanceof SettingsLost && !client.isOver()) return error;
      }
    }
    await cluster.stateChanged(RETRY_MS);
  }
}

/**
 * Delays a login until a failover ends, for at most `timeoutMs`. Returns the time left, so that
 * all waits of a login share one timeout.
 */
export async function awaitPrimary(
  cluster: ClusterWatch,
  signal: AbortSignal,
  timeoutMs = PRIMARY_WAIT_MS,
): Promise<number> {
  let deadline = cluster.steadyClock() + timeoutMs;
  while (settledPrimaryOrMain(cluster.state) === undefined && isPrimaryExpected(cluster)) {
    if (isDraining(cluster.state)) deadline = cluster.steadyClock() + PRIMARY_WAIT_MS;
    if (cluster.steadyClock() >= deadline || signal.aborted) return 0;
    await cluster.stateChanged(RETRY_MS);
  }
  return deadline - cluster.steadyClock();
}

/**
 * Whether a login that failed with `error` should be retried: the primary is down, and either
 * restarts or is replaced by built-in promotion.
 */
export function isFailoverPending(
  cluster: ClusterWatch & { readonly config: Config },
  error: unknown,
): boolean {
  const { config, state } = cluster;
  const primary = state.primary ?? state.lostPrimary;
  if (primary === undefined || !isServerDown(error)) return false;
  return (
    cluster.promotionDelayMs?.(primary) !== undefined &&
    config.auto_promote &&
    config.backends[primary]?.flag.allowToFailover === true &&
    state.nodes.some((node) => node.id !== primary && isLive(node))
  );
}

/** Class 53 means that the server or pgpool is out of connections. */
function isServerDown(error: unknown): boolean {
  if (error instanceof BackendRefused) return error.isTemporary && !isTooManyConnections(error);
  return error instanceof BackendUnavailable && !error.sqlstate.startsWith("53");
}

function isPrimaryExpected(cluster: ClusterWatch): boolean {
  const { ongoing, lostPrimary, quarantinedPrimary, nodes } = cluster.state;
  if (ongoing !== undefined) return true;
  if (cluster.hasExternalFailover === true && lostPrimary !== undefined) return true;
  if (isPromotionExpected(cluster)) return true;
  const quarantined = nodes.find(({ id }) => id === quarantinedPrimary);
  return quarantined !== undefined && statusAgeMs(cluster, quarantined) < CONSENSUS_WAIT_MS;
}

/** Built-in promotion continues after the transition. An overdue one is probably blocked. */
function isPromotionExpected(cluster: ClusterWatch): boolean {
  const lost = unreplacedPrimary(cluster.state);
  if (lost === undefined || lost.isRetired) return false;
  const delayMs = cluster.promotionDelayMs?.(lost.id);
  return delayMs !== undefined && statusAgeMs(cluster, lost) < delayMs + PRIMARY_WAIT_MS;
}

/** Absolute, because the system clock may have been set back. */
const statusAgeMs = (cluster: ClusterWatch, node: BackendNode): number =>
  Math.abs(cluster.timeOfDay() - node.lastStatusChange);

const settingsLost = (node: NodeId) =>
  new SettingsLost(`A new connection to DB node ${node} would not have them.`);

const noWritableNode = () =>
  new BackendUnavailable("no primary node is available", {
    sqlstate: "57P01",
    detail: `none was found within ${PRIMARY_WAIT_MS / 1000} seconds after the last one was lost`,
  });
