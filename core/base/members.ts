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

export type Place = Member & {
  /** `leaving`: no longer listed, but sessions may still use it. `gone`: no session uses it. */
  readonly state: "member" | "leaving" | "gone";
  /** When it was last listed, in epoch milliseconds. */
  readonly seenAt: number;
};

/** By node id; undefined for an id that was never used. */
export type Places = readonly (Place | undefined)[];

/**
 * Once this many ids exist, a new server reuses the id of the server that has been gone longest.
 */
const KEPT_PLACES = 16;

/** Assigns an id to each listed server and marks the others `leaving`. */
export function placesAfter(before: Places, members: readonly Member[], now: number): Places {
  const places: (Place | undefined)[] = [...before];
  const told = new Set<number>();
  const isFree = (at: number) => !told.has(at) && places[at]?.state !== "leaving";
  const find = (fits: (place: Place) => boolean) =>
    places.findIndex((place, at) => place !== undefined && !told.has(at) && fits(place));
  const homeless: Member[] = [];
  for (const member of members) {
    const byName = find(({ name }) => name === member.name);
    const at = byName >= 0 ? byName : find((place) => place.name === "" && isAt(place, member));
    if (at < 0) {
      homeless.push(member);
      continue;
    }
    told.add(at);
    // The server must drain before it can be reused.
    if (places[at]?.state !== "leaving") places[at] = { ...member, state: "member", seenAt: now };
  }
  for (const [at, place] of places.entries()) {
    if (place?.state === "member" && !told.has(at)) places[at] = { ...place, state: "leaving" };
  }
  for (const member of homeless) {
    const at = placeForNew(places, isFree);
    told.add(at);
    places[at] = { ...member, state: "member", seenAt: now };
  }
  return places;
}

const isAt = (one: Member, other: Member): boolean =>
  one.host === other.host && one.port === other.port;

function placeForNew(places: Places, isFree: (at: number) => boolean): number {
  const unused = places.indexOf(undefined);
  if (unused >= 0) return unused;
  if (places.length < KEPT_PLACES) return places.length;
  let oldest = places.length;
  for (const [at, place] of places.entries()) {
    if (place?.state !== "gone" || !isFree(at)) continue;
    if (place.seenAt < (places[oldest]?.seenAt ?? Number.POSITIVE_INFINITY)) oldest = at;
  }
  return oldest;
}

/** `members` plus all other active members. */
export function withPresent(places: Places, members: readonly Member[]): readonly Member[] {
  const isTold = (place: Place) =>
    members.some((member) => member.name === place.name || isAt(member, place));
  const others = places.filter((place) => place?.state === "member" && !isTold(place));
  return [...members, ...others.filter((place) => place !== undefined)];
}

/** Call when no session uses a leaving server any more. */
export const withoutLeft = (places: Places, id: number): Places =>
  places.map((place, at) =>
    at === id && place?.state === "leaving" ? { ...place, state: "gone" } : place,
  );

export const withoutAllLeft = (places: Places): Places =>
  places.reduce((all, _, id) => withoutLeft(all, id), places);

/** Whether both lists have the same servers in use, at the same addresses. */
export const isSameUse = (one: Places, other: Places): boolean =>
  one.length === other.length &&
  one.every((place, at) => {
    const now = other[at];
    if (place === undefined || now === undefined) return place === now;
    return isAt(place, now) && (place.state === "gone") === (now.state === "gone");
  });

// ------------------------------------------------------------------ the file pgpool_members

export type Remembered = {
  /**
   * Patroni endpoints or the DNS name. A mismatch means that the file belongs to another cluster.
   */
  readonly sources: readonly string[];
  readonly places: Places;
};

const placeFile = z.object({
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

export function formatPlaces({ sources, places }: Remembered): string {
  const servers = places.map((place) => {
    if (place === undefined) return null;
    const { state, ...rest } = place;
    return { ...rest, gone: state !== "member" };
  });
  return `${JSON.stringify({ sources, servers }, undefined, 1)}\n`;
}

/** @throws Error if the text is not output of `formatMembersFile` */
export function parsePlaces(text: string): Remembered {
  const { sources, servers } = placeFile.parse(JSON.parse(text));
  const places = servers.map((server) => {
    if (server === null) return undefined;
    const { gone, ...rest } = server;
    return { ...rest, state: gone ? "gone" : "member" } as const;
  });
  return { sources, places };
}
