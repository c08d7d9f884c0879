/** Decides whether a stopped server may start, for `pgpool rejoin --before-start`. */
import type { Lineage } from "../../base/state.ts";
import { missingCommits } from "../primary/acceptance.ts";
import { mayBeInsideRecord } from "../servers/lsn.ts";
import {
  type History,
  newestPrimary,
  RejoinFailed,
  requireSameCluster,
  type Source,
} from "./rejoin.ts";

/** A stopped server whose `rejoin --before-start` is waiting. `name` is its address in the URL. */
export type WaitingServer = Lineage & { readonly name: string };

type StandbyPeer = {
  readonly role: "standby";
  readonly name: string;
  readonly systemIdentifier: string;
  /** The newest timeline of which it has WAL. */
  readonly timeline: number;
  /** The end of its received or replayed WAL. */
  readonly lsn: bigint;
  /** See `StandbyWal`. */
  readonly idleReplayLsn?: bigint | undefined;
  /** The stopped servers that have announced themselves on this standby. */
  readonly waiting?: readonly WaitingServer[];
  /** A promotion was requested, and waits for replay. */
  readonly isPromoting: boolean;
  /** pgpool has disconnected it from its primary, and is about to promote a standby. */
  readonly isFenced?: boolean;
  /** The latest time at which it can have started, by this host's clock. */
  readonly startedAt: number;
  /** The servers in its primary_conninfo. */
  readonly upstreams: readonly { readonly host: string; readonly port: number }[];
};

/** The result of probing another host. */
export type Peer<T extends Source> =
  | ({ readonly role: "primary" } & T)
  | StandbyPeer
  | { readonly role: "unknown"; readonly reason: string; readonly name?: string };

export const primariesOf = <T extends Source>(peers: readonly Peer<T>[]): T[] =>
  peers.flatMap((peer) => (peer.role === "primary" ? [peer] : []));

export const describePeers = (peers: readonly Peer<Source>[]): string =>
  peers
    .map((peer) => (peer.role === "unknown" ? peer.reason : `${peer.name} is a ${peer.role}`))
    .join("; ");

export type StoppedServer = {
  readonly systemIdentifier: string;
  readonly history: History;
  /** The end of its WAL; undefined if unknown. */
  readonly lsn: bigint | undefined;
  /** The end of its last written WAL page, which may be inside a partial record. */
  readonly lastPageEnd?: bigint | undefined;
  /** It would start as a primary without standby.signal, whatever it was before. */
  readonly hasStandbySignal: boolean;
  readonly wasStandby: boolean;
  /** The earliest time at which it can have stopped. */
  readonly stoppedAt: number;
  /** The names of the peers whose primary_conninfo points to it. */
  readonly followers: readonly string[];
};

export type StartDecision<T> =
  | { readonly action: "start" }
  /** A standby is rejoined only if it has diverged. */
  | { readonly action: "rejoin"; readonly primary: T }
  | { readonly action: "wait"; readonly reason: string };

/**
 * `server` is undefined if the directory has no usable data. `peers` excludes the server itself.
 * @throws RejoinFailed if only an operator can choose between two primaries
 */
export function decideStart<T extends Source>(
  server: StoppedServer | undefined,
  peers: readonly Peer<T>[],
): StartDecision<T> {
  const primaries = primariesOf(peers);
  if (server?.hasStandbySignal) return decideStandbyStart(server, primaries);
  const primary = newestPrimary(primaries);
  if (server === undefined) {
    if (primary !== undefined) return { action: "rejoin", primary };
    return { action: "wait", reason: "the data directory must be copied from a primary" };
  }
  if (primary === undefined) return decidePrimaryStart(server, peers);
  requireSameCluster(server.systemIdentifier, primary);
  const [own, other] = [server.history.timeline, primary.history.timeline];
  if (other > own || (other === own && server.wasStandby)) return { action: "rejoin", primary };
  throw new RejoinFailed(`the server would be a second primary beside ${primary.name}`, {
    detail: `It is on timeline ${own}, and that server is on timeline ${other}.`,
    hint: "Decide which server to keep, and stop the other.",
  });
}

/** A standby accepts no writes, and a primary waits for its standbys, so it never waits itself. */
function decideStandbyStart<T extends Source>(
  { systemIdentifier, history }: StoppedServer,
  primaries: readonly T[],
): StartDecision<T> {
  const [primary] = primaries;
  const isSuperseded =
    primary !== undefined &&
    primaries.every(({ name }) => name === primary.name) &&
    primary.systemIdentifier === systemIdentifier &&
    primary.history.timeline > history.timeline;
  return isSuperseded ? { action: "rejoin", primary } : { action: "start" };
}

/** A standby may have received part of the record that the server was writing when it crashed. */
function withoutPartialRecord(standby: StandbyPeer, server: StoppedServer): StandbyPeer {
  const { lsn = 0n, lastPageEnd = 0n } = server;
  const isPartial =
    standby.timeline === server.history.timeline &&
    mayBeInsideRecord(standby.lsn) &&
    lsn < standby.lsn &&
    standby.lsn <= lastPageEnd;
  return isPartial ? { ...standby, lsn } : standby;
}

/** No primary responds, but an unreachable server may have been promoted. */
function decidePrimaryStart<T extends Source>(
  server: StoppedServer,
  peers: readonly Peer<T>[],
): StartDecision<T> {
  const { systemIdentifier, history, lsn, wasStandby, stoppedAt, followers } = server;
  const responding = peers.filter((peer) => peer.role === "standby");
  const positions = responding.map((peer) => withoutPartialRecord(peer, server));
  const reason = missingCommits({ systemIdentifier, ...history, lsn }, { standbys: positions });
  if (reason !== undefined) return { action: "wait", reason };
  const standbys = responding.filter((peer) => peer.systemIdentifier === systemIdentifier);
  const promoting = standbys.find(({ isPromoting }) => isPromoting);
  if (promoting !== undefined)
    return { action: "wait", reason: `${promoting.name} is being promoted` };
  if (standbys.length === peers.length) return { action: "start" };
  if (wasStandby) return { action: "wait", reason: "it was a standby, and has no standby.signal" };
  // A former primary cannot start while it sees a standby on this timeline.
  const formerPrimaries = standbys
    .filter(({ timeline }) => timeline === history.timeline)
    .flatMap(({ waiting = [] }) => waiting)
    .filter(
      (each) => each.systemIdentifier === systemIdentifier && each.timeline < history.timeline,
    );
  const isKnown = (peer: Peer<T>) =>
    peer.role === "standby"
      ? standbys.includes(peer)
      : formerPrimaries.some(({ name }) => name === peer.name);
  if (peers.every(isKnown)) return { action: "start" };
  // A failover repoints the running standbys. One that was stopped may have missed it.
  const witnesses = standbys.filter(
    ({ name, timeline, startedAt }) =>
      timeline === history.timeline && startedAt < stoppedAt && followers.includes(name),
  );
  if (2 * (witnesses.length + 1) > peers.length + 1) return { action: "start" };
  return { action: "wait", reason: "too few standbys confirm that no other server was promoted" };
}
