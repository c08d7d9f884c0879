/**
 * Compares the observed servers with the intended cluster, in which each standby streams from the
 * primary or from a deliberate cascade, and has its slot there and nowhere else. It depends on no
 * event or history, so a missed event or a restart needs no special case.
 */
import type { NodeId } from "../../base/state.ts";
import { formatLsn } from "../servers/lsn.ts";
import { type FailoverSlotStep, failoverSlotSteps } from "./failover_slots.ts";
import {
  type Member,
  type ObservedCluster,
  type ObservedServer,
  type ObservedStandby,
  serverOf,
  type UpstreamRole,
} from "./observed_cluster.ts";

type SlotOptions = {
  readonly reservesWal: boolean;
  /** The slot is created only if the server still has the WAL at this position. */
  readonly requiredLsn?: string;
};

/** A change on `node`. It runs only once it has been due for `afterMs`. */
export type Step = { readonly node: NodeId; readonly afterMs?: number } & (
  | ({ readonly kind: "create_slot"; readonly slot: string } & SlotOptions)
  | { readonly kind: "drop_slot"; readonly slot: string }
  | { readonly kind: "follow"; readonly upstream: NodeId }
  | { readonly kind: "record_role"; readonly role: UpstreamRole; readonly upstream: NodeId }
  | FailoverSlotStep
);

export type Reconciliation =
  /** The steps of each list run in order. The lists are independent. */
  | { readonly kind: "steps"; readonly steps: readonly (readonly Step[])[] }
  | { readonly kind: "wait"; readonly why: string };

/** Longer than another pgpool needs from disconnecting the standbys to its promotion. */
const CONTESTED_FENCE_MS = 15_000;
/** A switchover creates a slot shortly before it is used. */
const UNUSED_SLOT_MS = 10_000;

export function reconcile(cluster: ObservedCluster): Reconciliation {
  const primary = serverOf(cluster, cluster.primary);
  if (primary === undefined) return wait(`the primary, node ${cluster.primary}, does not respond`);
  if (primary.standby !== undefined) return wait(`node ${primary.node} is no longer a primary`);
  const servers = cluster.members.flatMap(({ server, lacksCommits }) =>
    server?.systemIdentifier === primary.systemIdentifier && !lacksCommits ? [server] : [],
  );
  const promoting = servers.find(({ standby }) => standby?.isPromoting);
  if (promoting !== undefined) return wait(`node ${promoting.node} is being promoted`);
  // This pgpool may have missed a promotion, and must not move standbys back to the old primary.
  const rival = servers.find(
    ({ node, standby, timeline }) =>
      node !== primary.node &&
      (standby ? timeline > primary.timeline : timeline >= primary.timeline),
  );
  if (rival !== undefined) {
    const role = rival.standby ? "a standby" : "another primary";
    return wait(
      `node ${rival.node} is ${role} on timeline ${rival.timeline}, and node ${primary.node} is on timeline ${primary.timeline}`,
    );
  }
  const steps = cluster.members.flatMap((member) => {
    const { server } = member;
    if (server === undefined || !servers.includes(server)) return [];
    return [stepsOfStandby(cluster, member, server, primary), slotsToDrop(cluster, server)];
  });
  steps.push(failoverSlotSteps(cluster, primary));
  return { kind: "steps", steps: steps.filter(({ length }) => length > 0) };
}

const wait = (why: string): Reconciliation => ({ kind: "wait", why });

function stepsOfStandby(
  cluster: ObservedCluster,
  { node, isManaged }: Member,
  server: ObservedServer,
  primary: ObservedServer,
): readonly Step[] {
  const { standby } = server;
  if (standby === undefined) return [];
  const { upstreams, fencedPrimary, role, mayRecordRole } = standby;
  // pgpool always reverts its own disconnection.
  if (!isManaged && fencedPrimary === undefined) return [];
  if (mustFollow(cluster, standby, server.timeline < primary.timeline)) {
    const isContested = fencedPrimary === primary.node && cluster.mayBeContested;
    const afterMs = isContested ? CONTESTED_FENCE_MS : 0;
    const former = serverOf(cluster, standby.cascadeUpstream);
    const target = former?.standby === undefined ? primary : former;
    return [
      ...missingSlot(server, target, { reservesWal: true }),
      { kind: "follow", node, upstream: target.node, afterMs },
    ];
  }
  const upstream = upstreams.length === 1 ? serverOf(cluster, upstreams[0]) : undefined;
  if (upstream === undefined || (upstream !== primary && upstream.standby === undefined)) return [];
  const actual = upstream === primary ? "primary" : "cascade";
  const record: readonly Step[] =
    role !== actual && mayRecordRole
      ? [{ kind: "record_role", node, role: actual, upstream: upstream.node }]
      : [];
  // An operator may have dropped the slot to free disk space. On newer versions, a standby reports
  // its position as soon as it connects, so the slot would retain WAL even if streaming then fails.
  const options = { reservesWal: false, requiredLsn: formatLsn(standby.lsn) };
  return [...missingSlot(server, upstream, options), ...record];
}

function mustFollow(
  { primary, members }: ObservedCluster,
  { upstreams, fencedPrimary, role }: ObservedStandby,
  isOnOlderTimeline: boolean,
): boolean {
  if (fencedPrimary !== undefined) return true;
  if (upstreams.every((id) => id === primary) || role === "cascade") return false;
  if (role === "primary" || isOnOlderTimeline) return true;
  const known = members.filter(({ node }) => upstreams.includes(node));
  return known.length > 0 && !known.some(({ isAttached }) => isAttached);
}

function missingSlot(
  { slotName }: ObservedServer,
  upstream: ObservedServer,
  options: SlotOptions,
): readonly Step[] {
  if (slotName === "") return [];
  const create = { kind: "create_slot", node: upstream.node, slot: slotName, ...options } as const;
  const slot = upstream.slots.find(({ name }) => name === slotName);
  if (slot === undefined) return [create];
  // An invalidated slot retains no WAL, and cannot be made valid again.
  const isInvalid = slot.isPhysical && !slot.isActive && slot.invalidationReason !== undefined;
  return isInvalid ? [{ kind: "drop_slot", node: upstream.node, slot: slotName }, create] : [];
}

/** The slots of members that now replicate from another server, or are the primary. */
function slotsToDrop(cluster: ObservedCluster, { node, slots }: ObservedServer): readonly Step[] {
  // Slot names are unique only per server, so an absent member may own any of them.
  if (cluster.members.some(({ server }) => server === undefined)) return [];
  const hasLeft = ({ isManaged, server }: Member): boolean => {
    if (!isManaged || server?.standby === undefined)
      return isManaged && server?.node === cluster.primary;
    const { isStreaming, upstreams } = server.standby;
    return isStreaming && upstreams.every((id) => id !== undefined && id !== node);
  };
  return slots.flatMap(({ name, isPhysical, isActive }) => {
    const owners = cluster.members.filter(({ server }) => server?.slotName === name);
    const isUnused = isPhysical && !isActive && owners.length > 0 && owners.every(hasLeft);
    return isUnused
      ? [{ kind: "drop_slot", node, slot: name, afterMs: UNUSED_SLOT_MS } as const]
      : [];
  });
}
