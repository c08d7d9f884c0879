/**
 * Finds the next primary for a session that has lost its own, and for a client that logs in during a
 * failover (in modes without a primary: the main node). The session goes over to a node to which it has a
 * connection as soon as the control plane has chosen that node as the primary. It gets a new connection
 * when the old one held nothing but committed data, and settings that pgpool can make again.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable, PgpoolError } from "../../core/base/errors.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { settledPrimaryOrMain } from "../../core/base/state.ts";
import type { Backend } from "../backend/backend.ts";
import { isDraining } from "../backend/draining.ts";
import { SettingsLost } from "./repeated_settings.ts";

/** How long a statement or a log-in waits for a primary. */
export const PRIMARY_WAIT_MS = 30_000;
const RETRY_MS = 250;
/**
 * The time for one attempt to connect. After it the next attempt may go to another node, as the primary may
 * have changed.
 */
const ATTEMPT_MS = 5000;
/** The time for a lost primary to show that it has returned. */
const RETURN_MS = 1000;
/** For this time after the primary was put in quarantine, the other pgpools are likely to agree on a failover. */
const VOTES_MS = 5000;

/** What the search uses of the engine. */
export interface ClusterWatch {
  readonly state: ClusterState;
  readonly timeOfDay: Clock;
  readonly steadyClock: Clock;
  /**
   * Another program promotes a standby. That takes as long as the program needs to notice that the primary
   * has failed.
   */
  readonly othersPromote?: boolean;
  /** Resolves at the next change of the cluster, at the latest after `timeoutMs`. */
  stateChanged(timeoutMs: number): Promise<void>;
}

/** What the search uses of one client. */
interface WaitingClient {
  /** Whether the client has left, or has a primary. */
  isOver(): boolean;
  /** Changes to the primary if the client has a connection to it. */
  follow(): void;
  /** Changes to any node that is live, even if that node takes no writes. Rejects as `open` does. */
  acceptAnyNode(limitMs: number): Promise<void>;
  /** Whether the session can continue on the connection that `open` would give, without losing anything. */
  mayAdopt(node: NodeId): boolean;
  /** Whether this node is the lost one, which may get a successor, or the session has a connection to it. */
  mayFollowLater(node: NodeId): boolean;
  /** Whether this lost node takes writes again, so that it will get no successor. False without an answer within `limitMs`. */
  hasReturned(node: NodeId, limitMs: number): Promise<boolean>;
  /** Rejects when no connection is open within `limitMs`. */
  open(node: NodeId, limitMs: number): Promise<Backend>;
  adopt(backend: Backend): void;
}

/** Returns the reason why the client gets no primary; undefined when it has one or is gone. */
export async function findPrimary(
  client: WaitingClient,
  cluster: ClusterWatch,
): Promise<PgpoolError | undefined> {
  let until = cluster.steadyClock() + PRIMARY_WAIT_MS;
  let failure: PgpoolError | undefined;
  for (;;) {
    if (isDraining(cluster.state)) until = cluster.steadyClock() + PRIMARY_WAIT_MS;
    client.follow();
    if (client.isOver()) return undefined;
    const leftMs = until - cluster.steadyClock();
    const node = settledPrimaryOrMain(cluster.state);
    if (node !== undefined && !client.mayAdopt(node)) {
      if (leftMs <= 0 || !client.mayFollowLater(node)) return settingsLost(node);
      const { state } = cluster;
      const hasReturned = !isDraining(state) && (await client.hasReturned(node, RETURN_MS));
      if (hasReturned && cluster.state === state && !client.isOver()) return settingsLost(node);
    } else if (leftMs <= 0) {
      try {
        await client.acceptAnyNode(ATTEMPT_MS);
      } catch (error) {
        if (error instanceof SettingsLost) failure = error;
      }
      return client.isOver() ? undefined : (failure ?? nobodyTakesWrites());
    } else if (node !== undefined) {
      try {
        const { primary } = cluster.state;
        const backend = await client.open(node, Math.min(leftMs, ATTEMPT_MS));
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
        if (error instanceof SettingsLost && !client.isOver()) return error;
      }
    }
    await cluster.stateChanged(RETRY_MS);
  }
}

/** Waits, before a log-in, for the end of a failover. Returns false when it has given up. */
export async function awaitPrimary(cluster: ClusterWatch, signal: AbortSignal): Promise<boolean> {
  let until = cluster.steadyClock() + PRIMARY_WAIT_MS;
  while (settledPrimaryOrMain(cluster.state) === undefined && isPrimaryExpected(cluster)) {
    if (isDraining(cluster.state)) until = cluster.steadyClock() + PRIMARY_WAIT_MS;
    if (cluster.steadyClock() >= until || signal.aborted) return false;
    await cluster.stateChanged(RETRY_MS);
  }
  return true;
}

function isPrimaryExpected(cluster: ClusterWatch): boolean {
  const { ongoing, lostPrimary, quarantinedPrimary, nodes } = cluster.state;
  if (ongoing !== undefined) return true;
  if (cluster.othersPromote === true && lostPrimary !== undefined) return true;
  const quarantined = nodes.find(({ id }) => id === quarantinedPrimary);
  if (quarantined === undefined) return false;
  // The machine's clock may have been set back.
  return Math.abs(cluster.timeOfDay() - quarantined.lastStatusChange) < VOTES_MS;
}

const settingsLost = (node: NodeId) =>
  new SettingsLost(`A new connection to DB node ${node} would not have them.`);

const nobodyTakesWrites = () =>
  new BackendUnavailable("there is no DB node that takes writes", {
    sqlstate: "57P01",
    detail: `none was found within ${PRIMARY_WAIT_MS / 1000} seconds after the last one was lost`,
  });
