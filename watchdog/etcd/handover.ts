/**
 * Hands a member over to another process on the same host. It keeps its lease, and thus its etcd
 * registration.
 */

import { createHandover, type HandoverState } from "../election/handover.ts";
import type { Member, MemberRules, Purpose } from "./member.ts";

export type MemberHandover = HandoverState<Member>;

/** Returns why a handover is not possible now, or undefined if it is. */
export function handoverBlocker({ state, place, ...member }: Member): string | undefined {
  const isRegistered = place !== undefined && (state === "LEADER" || state === "STANDBY");
  if (!isRegistered || member.isResigning) return "it is joining the cluster";
  const isInRecovery = member.recovery?.isOver === false || member.hold !== undefined;
  if (isInRecovery || member.store?.recovery !== undefined) return "a server is being recovered";
  const isFollowing = member.follows || member.store?.isFollowing === true;
  return isFollowing ? "standbys are switching to a new primary" : undefined;
}

/** Pending etcd requests are dropped, and the new process retries them. */
export function createMemberHandover(
  rules: MemberRules,
  prefix: string,
  member: Member,
  times: Pick<MemberHandover, "now" | "movedAt">,
): MemberHandover {
  const purposes = member.pending.map(({ purpose }) => purpose);
  const isPending = (kind: Purpose["kind"]) => purposes.some((purpose) => purpose.kind === kind);
  const orders = purposes.flatMap((purpose) => (purpose.kind === "order" ? [purpose.order] : []));
  const snapshot: Member = {
    ...member,
    pending: [],
    doubtful: [...member.doubtful, ...orders],
    hasNews: member.hasNews || isPending("publish"),
    mentioned: member.adopted,
    isMoving: false,
  };
  return createHandover(rules, snapshot, times, prefix);
}
