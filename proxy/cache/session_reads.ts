/**
 * `read_consistency = session` with several workers. A worker does not see the writes of the
 * others, so table versions cannot show what a session has seen. Instead, a standby must reach a
 * WAL position that was queried after the session last used any other server.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { FreshnessLookups } from "../routing/freshness.ts";
import type { ServerKey } from "./standby_progress.ts";
import { StrictReads } from "./strict_reads.ts";

export class SessionReads extends StrictReads {
  override readonly alwaysQueries = false;
  /** A version later than everything that the session has seen, except on `#reader`. */
  #seen = 0;
  /** Prevents repeated queries when a statement is routed more than once. */
  #isStale = false;
  /** The standby of the last read, and its time as a serial number of `StandbyProgress`. */
  #reader: ServerKey | undefined;
  #readAt = 0;

  override of(
    analysis: StatementAnalysis | undefined,
    node: NodeId,
  ): "fresh" | "stale" | FreshnessLookups {
    if (this.#reader !== undefined && !this.#isReader(node)) {
      // A pending read on the previous standby could still see later commits.
      if (!this.session.canQuery()) return "stale";
      this.#reader = undefined;
      this.#requireNewPosition();
    }
    const found = this.#isStale ? "stale" : super.of(analysis, node);
    this.#isStale = found === "stale";
    if (found === "fresh") {
      this.#reader = this.session.serverOf(node);
      this.#readAt = this.cache.standbys.serial;
    }
    return found;
  }

  override isFresh(_analysis: StatementAnalysis, node: NodeId): boolean {
    const { session } = this;
    if (session.uncommitted().kind !== "nothing" || session.keepsSnapshot()) return false;
    return (
      this.#isReader(node) &&
      this.cache.standbys.hasReplayed(session.serverOf(node), this.#seen, session.openSince(node))
    );
  }

  /** Switching standbys requires a query. */
  override isFreshFallback(): boolean {
    return false;
  }

  override onPrimaryResponse(): void {
    this.#requireNewPosition();
  }

  protected override versionForRead(): number {
    return this.#seen;
  }

  #requireNewPosition(): void {
    this.#seen = this.cache.versions.mark();
    this.#isStale = false;
    this.readFailed(); // a waiting read needs the new version too
  }

  /** A newer connection may follow a restart, which can move the replay position back. */
  #isReader(node: NodeId): boolean {
    const { session } = this;
    return this.#reader === session.serverOf(node) && session.openSince(node) <= this.#readAt;
  }
}
