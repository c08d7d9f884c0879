/**
 * Assigns node ids to servers discovered through Patroni or DNS. An absent server keeps its id, so
 * ids are stable in `pgpool_status`, PCP and monitoring.
 */
import { z } from "zod";

/** A server discovered through Patroni or DNS. */
export type Member = {
  readonly name: string;
  readonly host: string;
  readonly port: number;
};

export type MemberEntry = Member & {
  /** `leaving`: no longer listed, but sessions may still use it. `gone`: no session uses it. */
  readonly state: "member" | "leaving" | "gone";
  /** When it was last listed, in epoch milliseconds. */
  readonly seenAt: number;
};

/** By node id; undefined for an id that was never used. */
export type MemberTable = readonly (MemberEntry | undefined)[];

/**
 * Once this many ids exist, a new server reuses the id of the server that has been gone longest.
 */
const RETAINED_IDS = 16;

/** Assigns an id to each listed server and marks the others `leaving`. */
export function assignNodeIds(
  before: MemberTable,
  members: readonly Member[],
  now: number,
): MemberTable {
  const entries: (MemberEntry | undefined)[] = [...before];
  const assigned = new Set<number>();
  const isFree = (at: number) => !assigned.has(at) && entries[at]?.state !== "leaving";
  const find = (matches: (entry: MemberEntry) => boolean) =>
    entries.findIndex((entry, at) => entry !== undefined && !assigned.has(at) && matches(entry));
  const unassigned: Member[] = [];
  for (const member of members) {
    const byName = find(({ name }) => name === member.name);
    const at =
      byName >= 0 ? byName : find((entry) => entry.name === "" && hasSameAddress(entry, member));
    if (at < 0) {
      unassigned.push(member);
      continue;
    }
    assigned.add(at);
    // The server must drain before it can be reused.
    if (entries[at]?.state !== "leaving") entries[at] = { ...member, state: "member", seenAt: now };
  }
  for (const [at, entry] of entries.entries()) {
    if (entry?.state === "member" && !assigned.has(at))
      entries[at] = { ...entry, state: "leaving" };
  }
  for (const member of unassigned) {
    const at = allocateId(entries, isFree);
    assigned.add(at);
    entries[at] = { ...member, state: "member", seenAt: now };
  }
  return entries;
}

const hasSameAddress = (one: Member, other: Member): boolean =>
  one.host === other.host && one.port === other.port;

function allocateId(entries: MemberTable, isFree: (at: number) => boolean): number {
  const unused = entries.indexOf(undefined);
  if (unused >= 0) return unused;
  if (entries.length < RETAINED_IDS) return entries.length;
  let oldest = entries.length;
  for (const [at, entry] of entries.entries()) {
    if (entry?.state !== "gone" || !isFree(at)) continue;
    if (entry.seenAt < (entries[oldest]?.seenAt ?? Number.POSITIVE_INFINITY)) oldest = at;
  }
  return oldest;
}

/** `members` plus all other active members. */
export function withActiveMembers(
  entries: MemberTable,
  members: readonly Member[],
): readonly Member[] {
  const isListed = (entry: MemberEntry) =>
    members.some((member) => member.name === entry.name || hasSameAddress(member, entry));
  const others = entries.filter((entry) => entry?.state === "member" && !isListed(entry));
  return [...members, ...others.filter((entry) => entry !== undefined)];
}

/** Call when no session uses a leaving server any more. */
export const markGone = (entries: MemberTable, id: number): MemberTable =>
  entries.map((entry, at) =>
    at === id && entry?.state === "leaving" ? { ...entry, state: "gone" } : entry,
  );

export const markAllGone = (entries: MemberTable): MemberTable =>
  entries.reduce((all, _, id) => markGone(all, id), entries);

/** Whether both lists have the same servers in use, at the same addresses. */
export const hasSameServers = (one: MemberTable, other: MemberTable): boolean =>
  one.length === other.length &&
  one.every((entry, at) => {
    const now = other[at];
    if (entry === undefined || now === undefined) return entry === now;
    return hasSameAddress(entry, now) && (entry.state === "gone") === (now.state === "gone");
  });

// ------------------------------------------------------------------ the file pgpool_members

export type MembersFile = {
  /**
   * Patroni endpoints or the DNS name. A mismatch means that the file belongs to another cluster.
   */
  readonly sources: readonly string[];
  readonly entries: MemberTable;
};

const membersFileSchema = z.object({
  sources: z.array(z.string()),
  servers: z.array(
    z
      .object({
        name: z.string(),
        host: z.string().min(1),
        port: z.int().min(1).max(65535),
        gone: z.boolean(),
        seenAt: z.number(),
      })
      .nullable(),
  ),
});

export function formatMembersFile({ sources, entries }: MembersFile): string {
  const servers = entries.map((entry) => {
    if (entry === undefined) return null;
    const { state, ...rest } = entry;
    return { ...rest, gone: state !== "member" };
  });
  return `${JSON.stringify({ sources, servers }, undefined, 1)}\n`;
}

/** @throws Error if the text is not output of `formatMembersFile` */
export function parseMembersFile(text: string): MembersFile {
  const { sources, servers } = membersFileSchema.parse(JSON.parse(text));
  const entries = servers.map((server) => {
    if (server === null) return undefined;
    const { gone, ...rest } = server;
    return { ...rest, state: gone ? "gone" : "member" } as const;
  });
  return { sources, entries };
}
