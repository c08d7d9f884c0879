/**
 * Knows which changes each standby has replayed. A result from a standby may be cached only if the standby
 * has replayed all changes on which it depends. Otherwise an old result could be cached after the change.
 *
 * All changes that the cache has seen are in the primary's WAL before the position that the primary returns
 * afterwards. A standby that has replayed up to that position has all of them, if it is on the
 * same timeline. Progress is tracked per server, because the address of a node can lead to several.
 */

import type { Clock } from "../../core/base/ports.ts";
import { TimelineCheck, type WalPosition } from "../../core/failover/servers/timeline.ts";

/** `Backend.serverId`, or a serial number while a pool has no connection. */
export type ServerKey = string | number;

/**
 * `xid` is the snapshot's xmax on the primary, and its xmin on a standby. A standby with at least the
 * primary's has all its commits, even if WAL without a commit, such as hint bits, is not flushed yet.
 */
export type Progress = WalPosition & { readonly xid?: bigint | undefined };

type Position = Progress & { readonly version: number; readonly at: number };

type Standby = {
  readonly timeline: TimelineCheck;
  confirmed: { readonly version: number; readonly serial: number } | undefined;
  queriedAt: number;
};

/** Restarts and closed connections leave entries behind. Evicting a live one only costs a query. */
const STANDBYS_MAX = 4096;
/** Minimum interval between queries of the same kind. */
const QUERY_INTERVAL_MS = 50;
/** Older positions are retained more sparsely, for standbys with high lag. */
const POSITIONS_MAX = 256;
/** A position is removed when its neighbours are closer to each other than this fraction of its age. */
const SPACING = 1 / 8;
/** A WAL page begins at each multiple of this, with any page size. */
const PAGE_SIZE_MAX = 65_536n;
/** The largest header of a WAL page. The first record after it ends later. */
const PAGE_HEADER_MAX = 40n;

export class StandbyProgress {
  readonly #clock: Clock;
  readonly #positions: Position[] = [];
  readonly #standbys = new Map<ServerKey, Standby>();
  #positionQueriedAt = Number.NEGATIVE_INFINITY;
  #serial = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** The serial number at which the connection opened. Call first when it is new. */
  since(connection: object): number {
    const cached = this.#connections.get(connection);
    if (cached !== undefined) return cached;
    this.#connections.set(connection, ++this.#serial);
    return this.#serial;
  }
  readonly #connections = new WeakMap<object, number>();

  /**
   * Whether the server has replayed all changes up to `version`, for a connection that has been open since
   * `since`.
   */
  hasReplayed(server: ServerKey, version: number, since: number): boolean {
    const confirmed = this.#standbys.get(server)?.confirmed;
    return confirmed !== undefined && confirmed.version >= version && confirmed.serial > since;
  }

  /** Whether the primary's position after all changes up to `version` is known. */
  hasPosition(version: number): boolean {
    return (this.#positions.at(-1)?.version ?? -1) >= version;
  }

  /** The next query needed; "nothing" if rate-limited. */
  nextQuery(server: ServerKey, version: number): "position" | "replayed" | "nothing" {
    const now = this.#clock();
    if (!this.hasPosition(version)) {
      if (now - this.#positionQueriedAt < QUERY_INTERVAL_MS) return "nothing";
      this.#positionQueriedAt = now;
      return "position";
    }
    const standby = this.#standby(server);
    if (now - standby.queriedAt < QUERY_INTERVAL_MS) return "nothing";
    standby.queriedAt = now;
    return "replayed";
  }

  /**
   * Records the primary's WAL position covering `version`; undefined if there was no response. The
   * interval starts at the response, to avoid overloading a slow server.
   */
  recordPosition(version: number, position: Progress | undefined): void {
    const at = this.#clock();
    this.#positionQueriedAt = at;
    if (position === undefined) return;
    const { lsn, timeline } = position;
    const latest = this.#positions.at(-1);
    if (latest !== undefined) {
      // The primary's address can move to a promoted server without a failover in pgpool.
      if (timeline > latest.timeline) this.clear();
      else if (timeline < latest.timeline || latest.version >= version || latest.lsn > lsn) return;
    }
    this.#positions.push({ ...position, version, at });
    if (this.#positions.length > POSITIONS_MAX) this.#evictPosition(at);
  }

  /** Removes the oldest position that is not needed, or else the oldest one. */
  #evictPosition(now: number): void {
    const isClose = ({ at }: Position, index: number) => {
      const [before, after] = [this.#positions[index - 1], this.#positions[index + 1]];
      if (before === undefined || after === undefined) return false;
      return after.at - before.at < (now - at) * SPACING;
    };
    this.#positions.splice(Math.max(0, this.#positions.findIndex(isClose)), 1);
  }

  /** Stores the replay position of a standby. After a restart it may be lower than before. */
  recordReplayed(server: ServerKey, position: Progress | undefined): void {
    const standby = this.#standby(server);
    standby.queriedAt = this.#clock();
    if (position === undefined) return;
    const { lsn, xid = 0n } = position;
    // The primary's position includes the header of a new segment, although there is no record after it
    // yet.
    const end = lsn % PAGE_SIZE_MAX === 0n ? lsn + PAGE_HEADER_MAX : lsn;
    const reached = this.#positions.findLast(
      (each) => each.lsn <= end || (each.xid !== undefined && each.xid <= xid),
    );
    if (reached === undefined || !standby.timeline.follows(position, reached)) return;
    standby.confirmed = { version: reached.version, serial: ++this.#serial };
  }

  #standby(server: ServerKey): Standby {
    let standby = this.#standbys.get(server);
    if (standby === undefined) {
      const [oldest = server] = this.#standbys.keys();
      if (this.#standbys.size >= STANDBYS_MAX) this.#standbys.delete(oldest);
      standby = {
        timeline: new TimelineCheck(),
        confirmed: undefined,
        queriedAt: Number.NEGATIVE_INFINITY,
      };
      this.#standbys.set(server, standby);
    }
    return standby;
  }

  /** The primary has changed, so the old positions are invalid. */
  clear(): void {
    this.#positions.length = 0;
    this.#standbys.clear();
    this.#positionQueriedAt = Number.NEGATIVE_INFINITY;
  }
}
