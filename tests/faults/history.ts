/** What the clients observed, and the invariants that it must satisfy. All functions are pure. */

/** The default `failover_max_lag`. */
export const MAX_LAG_BYTES = 1024 * 1024;

/** A server that executed an INSERT, even if the commit then blocked. */
export type Primary = { readonly server: string; readonly timeline: number };

/** An acknowledged INSERT. Times are from `performance.now()`. */
export type Write = Primary & {
  readonly id: number;
  /** Sent to a server, bypassing pgpool. */
  readonly isDirect: boolean;
  readonly sentAt: number;
  readonly ackedAt: number;
  /** The WAL position before its commit. */
  readonly lsn: number;
};

/** A lookup of a write that was acknowledged before the lookup was sent. */
export type Read = {
  readonly id: number;
  readonly client: string;
  readonly server: string;
  readonly isOnStandby: boolean;
  readonly isFound: boolean;
  readonly endedAt: number;
};

/** `writes` is ordered by `ackedAt`. */
export type History = {
  readonly writes: readonly Write[];
  readonly reads: readonly Read[];
  readonly primaries: readonly Primary[];
  /** The rows that a client has read, acknowledged or not. Empty under asynchronous replication. */
  readonly observedIds: ReadonlySet<number>;
  /** The timelines whose primary failed under asynchronous replication. */
  readonly lossyTimelines: ReadonlySet<number>;
};

/** The state of a repaired cluster, read while no client writes. */
export type Snapshot = {
  /** The ids on each server. */
  readonly rows: ReadonlyMap<string, readonly number[]>;
  /** The primary's timeline and its ancestors, with the WAL position at which each ends. */
  readonly timelineEnds: ReadonlyMap<number, number>;
};

export type Violation = {
  readonly kind:
    | "lost write"
    | "lost read"
    | "duplicated write"
    | "different rows"
    | "stale read"
    | "two primaries"
    | "failed step";
  readonly detail: string;
};

/** Returns one violation per kind. A cluster that did not recover has no snapshot. */
export function checkHistory(history: History, snapshot?: Snapshot): Violation[] {
  const tables = [...(snapshot?.rows ?? [])];
  const permitted = permittedLosses(history, snapshot);
  const durable = history.writes.filter(({ id }) => !permitted.has(id));
  return [
    ...summarize(
      "lost write",
      tables.flatMap(([server, ids]) => lostWrites(durable, server, ids)),
    ),
    ...summarize(
      "lost read",
      tables.flatMap(([server, ids]) => lostReads(history, server, ids)),
    ),
    ...summarize(
      "duplicated write",
      tables.flatMap(([server, ids]) => duplicates(server, ids)),
    ),
    ...summarize("different rows", differences(tables)),
    ...summarize("stale read", staleReads(history, permitted)),
    ...summarize("two primaries", [
      ...conflictingWrites(history.writes),
      ...conflictingPromotions(history.primaries, snapshot),
    ]),
  ];
}

/** An asynchronous failover may lose the last writes of a timeline, up to the lag limit. By id. */
export function permittedLosses(
  { writes, lossyTimelines }: History,
  snapshot?: Snapshot,
): ReadonlyMap<number, Write> {
  const stored = new Set([...(snapshot?.rows.values() ?? [])].flat());
  const losses = [...lossyTimelines].flatMap((timeline) => {
    const own = writes.filter((write) => write.timeline === timeline);
    const lastStoredAt = own.reduce(
      (at, { id, sentAt }) => (stored.has(id) ? Math.max(at, sentAt) : at),
      0,
    );
    const end = snapshot?.timelineEnds.get(timeline) ?? Infinity;
    return own.filter(
      ({ id, ackedAt, lsn }) =>
        !stored.has(id) && ackedAt > lastStoredAt && lsn - end <= MAX_LAG_BYTES,
    );
  });
  return new Map(losses.map((write) => [write.id, write]));
}

/** Even a write that is lost later must be found while its primary still commits. */
function staleReads({ writes, reads }: History, lost: ReadonlyMap<number, Write>): string[] {
  const lastSentAt = new Map(writes.map(({ timeline, sentAt }) => [timeline, sentAt]));
  const isAfterLoss = ({ id, endedAt }: Read) => {
    const write = lost.get(id);
    return write !== undefined && endedAt > (lastSentAt.get(write.timeline) ?? Infinity);
  };
  return reads
    .filter((read) => !read.isFound && !isAfterLoss(read))
    .map(({ id, client, server }) => `${client} did not find write ${id} on ${server}`);
}

/** An unacknowledged write must be on all servers or on none. */
function differences(tables: readonly (readonly [string, readonly number[]])[]): string[] {
  const all = [...new Set(tables.flatMap(([, ids]) => ids))];
  return tables.flatMap(([server, ids]) => {
    const present = new Set(ids);
    return all
      .filter((id) => !present.has(id))
      .map((id) => `${server} lacks row ${id}, which another server has`);
  });
}

/** A fenced old primary may be writable. Any other writable server shows a second promotion. */
function conflictingPromotions(primaries: readonly Primary[], snapshot?: Snapshot): string[] {
  return primaries.flatMap(({ server, timeline }) => {
    const first = primaries.find((each) => each.timeline === timeline)?.server;
    if (first !== server) return [`${first} and ${server} were writable on timeline ${timeline}`];
    if (snapshot === undefined || snapshot.timelineEnds.has(timeline)) return [];
    return [
      `${server} was writable on timeline ${timeline}, which is not in the primary's history`,
    ];
  });
}

const summarize = (kind: Violation["kind"], cases: readonly string[]): Violation[] =>
  cases.length === 0 ? [] : [{ kind, detail: `${cases[0]} (1 of ${cases.length})` }];

const describe = ({ id, server, timeline }: Write) =>
  `write ${id} (${server}, timeline ${timeline})`;

function lostWrites(writes: readonly Write[], server: string, ids: readonly number[]): string[] {
  const present = new Set(ids);
  return writes
    .filter(({ id }) => !present.has(id))
    .map((write) => `${describe(write)} is missing on ${server}`);
}

/** A client may act on a row that it has read, even if the commit was never acknowledged. */
function lostReads({ writes, observedIds }: History, server: string, ids: readonly number[]) {
  const storedOrAcknowledged = new Set([...ids, ...writes.map(({ id }) => id)]);
  return [...observedIds]
    .filter((id) => !storedOrAcknowledged.has(id))
    .map((id) => `row ${id} was read through pgpool, but is missing on ${server}`);
}

/** Clients never resend an id, so this also applies to unacknowledged writes. */
const duplicates = (server: string, ids: readonly number[]): string[] =>
  ids
    .toSorted((a, b) => a - b)
    .filter((id, i, sorted) => id === sorted[i - 1])
    .map((id) => `write ${id} is stored twice on ${server}`);

/**
 * A timeline has one server, and ends when a later one acknowledges a write. Only writes sent after
 * that conflict, because the acknowledgment of an earlier one may have been delayed.
 */
function conflictingWrites(writes: readonly Write[]): string[] {
  const firstOfTimelines: Write[] = [];
  return writes.flatMap((write) => {
    if (!firstOfTimelines.some(({ timeline }) => timeline === write.timeline))
      firstOfTimelines.push(write);
    const other = firstOfTimelines.find(({ timeline, server, ackedAt }) =>
      timeline === write.timeline
        ? server !== write.server
        : timeline > write.timeline && ackedAt < write.sentAt,
    );
    return other === undefined ? [] : [`${describe(write)} succeeded after ${describe(other)}`];
  });
}

/** The longest time between `from` and `to` in which no pgpool acknowledged a write. */
export function writeInterruption(writes: readonly Write[], from: number, to: number): number {
  const times = writes
    .filter(({ isDirect, ackedAt }) => !isDirect && ackedAt > from && ackedAt < to)
    .map(({ ackedAt }) => ackedAt);
  return Math.max(...[...times, to].map((at, i) => at - (times[i - 1] ?? from)));
}
