/** A pgpool that goes on in another process of its host: it keeps its lease, and with it its place in etcd. */

import { leaving, type Moved } from "../election/moving.ts";
import type { Member, MemberRules, Purpose } from "./member.ts";

export type MovedMember = Moved<Member>;

/** Why the member must stay in its process for now; undefined when it may go. */
export function reasonToStay({ state, place, ...member }: Member): string | undefined {
  const hasPlace = place !== undefined && (state === "LEADER" || state === "STANDBY");
  if (!hasPlace || member.isResigning) return "it is looking for its place in the cluster";
  const isInRecovery = member.recovery?.isOver === false || member.hold !== undefined;
  if (isInRecovery || member.store?.recovery !== undefined) return "a server is being recovered";
  const isFollowing = member.follows || member.store?.isFollowing === true;
  return isFollowing ? "standbys are being led to a new primary" : undefined;
}

/** What it has asked of etcd is answered to nobody, and is asked again in the new process. */
export function leavingMember(
  rules: MemberRules,
  prefix: string,
  member: Member,
  times: Pick<MovedMember, "now" | "movedAt">,
): MovedMember {
  const asked = member.pending.map(({ purpose }) => purpose);
  const isPending = (kind: Purpose["kind"]) => asked.some((purpose) => purpose.kind === kind);
  const orders = asked.flatMap((purpose) => (purpose.kind === "order" ? [purpose.order] : []));
  const left: Member = {
    ...member,
    pending: [],
    doubtful: [...member.doubtful, ...orders],
    hasNews: member.hasNews || isPending("publish"),
    mentioned: member.adopted,
    isMoving: false,
  };
  return leaving(rules, left, times, prefix);
}
