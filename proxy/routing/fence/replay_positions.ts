/** The last replay position of each standby server. One node's address can lead to several. */

import {
  hasAllCommits,
  type PrimaryPosition,
  type ReplayPosition,
} from "../../../core/failover/servers/fence_positions.ts";
import { TimelineCheck } from "../../../core/failover/servers/timeline.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

/** The subset of `Backend` that identifies a running server. */
export type ServerConnection = { readonly serverId: string | undefined; readonly openedAt: number };

type Server = { readonly timeline: TimelineCheck; position: ReplayPosition; queriedAt: number };

/** Each restart leaves an entry behind. Evicting a live one only costs a query. */
const SERVERS_MAX = 1024;

export class ReplayPositions {
  readonly #servers = new GenerationalCache<Server, string | undefined>({ countMax: SERVERS_MAX });

  /** `queriedAt` is when the query was sent. */
  record(serverId: string | undefined, position: ReplayPosition | undefined, queriedAt: number) {
    const known = this.#servers.get(serverId);
    if (position === undefined || serverId === undefined) this.#servers.delete(serverId);
    else if (known === undefined) {
      this.#servers.set(serverId, { timeline: new TimelineCheck(), position, queriedAt });
    } else if (queriedAt >= known.queriedAt) {
      known.position = position;
      known.queriedAt = queriedAt;
    }
  }

  /**
   * Whether the server shows every commit up to `primary` on a connection opened at `openedAt`.
   * Crash recovery moves the position back but keeps the server's id, so an earlier query proves nothing.
   */
  hasReplayed(serverId: string | undefined, openedAt: number, primary: PrimaryPosition): boolean {
    const server = this.#servers.get(serverId);
    if (server === undefined || server.queriedAt < openedAt) return false;
    const { position, timeline } = server;
    if (!hasAllCommits(position, primary)) return false;
    const isAtFlush = position.lsn === primary.flushedLsn && position.timeline !== primary.timeline;
    return timeline.follows(position, isAtFlush ? { ...primary, lsn: position.lsn } : primary);
  }
}
