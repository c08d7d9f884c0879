/**
 * Sends an internal query to the primary in the same write as a commit. The client neither waits
 * for it nor sees its errors.
 *
 * The WAL position lets the next read know what a standby must have replayed. Orphaned writer
 * processes are also checked here, since a write-only workload has no read to trigger that check.
 */
import { parseWalPosition } from "../../../core/cluster/servers/timeline.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isChained, transactionEndOf } from "../../../core/sql/analysis/transaction_end.ts";
import { cacheSql, exitedProcesses } from "../../cache/cache_lookups.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import { beginsTransaction, mayBeMultiStatement } from "../protocol/effects.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import type { CachedSession, SessionChanges } from "./session_changes.ts";

const positionSql = cacheSql([{ kind: "position" }]);

/** Sends an internal query that neither the client nor the session waits for. */
export interface BackgroundQueries {
  piggyback(
    link: NodeLink,
    sql: string,
    onResult: (values: readonly (string | null)[] | undefined) => void,
  ): void;
  markLeftover(link: NodeLink): void;
}

type PositionQuery = {
  readonly link: NodeLink;
  /** The database version and the session's commit count when the query was sent. */
  readonly version: number;
  readonly commits: number;
  /** Undefined until the server responds. */
  position: string | null | undefined;
};

export class PostCommitQueries {
  readonly #cache: QueryCache;
  readonly #session: CachedSession;
  readonly #changes: SessionChanges;
  readonly #queries: BackgroundQueries;
  #positionQuery: PositionQuery | undefined;
  /** The node with a pending check for orphaned writers. */
  #orphanCheckLink: NodeLink | undefined;
  /**
   * The messages sent may leave a transaction open, and an internal query could then take its
   * snapshot.
   */
  #mayBeOpen = false;

  constructor(
    cache: QueryCache,
    session: CachedSession,
    changes: SessionChanges,
    queries: BackgroundQueries,
  ) {
    this.#cache = cache;
    this.#session = session;
    this.#changes = changes;
    this.#queries = queries;
  }

  /** Call before sending a statement. */
  onSent(analysis: StatementAnalysis): void {
    const { statement } = analysis;
    if (mayBeMultiStatement(analysis) || beginsTransaction(analysis) || isChained(statement))
      this.#mayBeOpen = true;
    else if (transactionEndOf(statement) === "commit") this.#mayBeOpen = false;
  }

  assumeOpenTransaction(): void {
    this.#mayBeOpen = true;
  }

  /** Whether the last thing sent to `links` was a commit, so that an internal query may follow. */
  mayFollow(links: readonly NodeLink[]): boolean {
    if (!this.#changes.areCommitting || this.#mayBeOpen) return false;
    if (this.#positionQuery !== undefined || this.#orphanCheckLink !== undefined) return false;
    const { primaryLink } = this.#session;
    return links.includes(primaryLink) && !primaryLink.lost;
  }

  /** Returns false if no check is needed now. */
  checkOrphans(): boolean {
    const { primaryLink, router } = this.#session;
    const pids = primaryLink.id === router.primary ? this.#cache.orphans() : undefined;
    if (pids === undefined) return false;
    this.#orphanCheckLink = primaryLink;
    this.#queries.piggyback(primaryLink, cacheSql([{ kind: "processes", pids }]), (values) => {
      this.#orphanCheckLink = undefined;
      this.#cache.onOrphansExited(exitedProcesses(pids, values?.[0]));
    });
    return true;
  }

  queryWalPosition(): void {
    const { primaryLink } = this.#session;
    this.#cache.standbys.recordCommitQuery();
    const query: PositionQuery = {
      link: primaryLink,
      version: this.#cache.versions.now,
      commits: this.#changes.commits,
      position: undefined,
    };
    this.#positionQuery = query;
    this.#queries.piggyback(primaryLink, positionSql, (values) => {
      query.position = values?.[0] ?? null;
    });
  }

  /**
   * Called when no responses are pending. `isIdle`: no transaction is open, so the changes are
   * committed.
   */
  onDrained(isIdle: boolean): void {
    this.#mayBeOpen = !isIdle;
    if (this.#orphanCheckLink === this.#session.primaryLink)
      this.#queries.markLeftover(this.#orphanCheckLink);
    this.#orphanCheckLink = undefined;
    const query = this.#positionQuery;
    if (query === undefined) this.#changes.onDrained(isIdle);
    else {
      this.#positionQuery = undefined;
      this.#applyResult(query, isIdle);
    }
  }

  #applyResult(query: PositionQuery, isIdle: boolean): void {
    const { versions, standbys } = this.#cache;
    // Other sessions may have committed past this position in the meantime.
    const isLast = versions.committed <= query.version;
    this.#changes.onDrained(isIdle);
    if (query.link !== this.#session.primaryLink) return;
    if (query.position === undefined) {
      this.#queries.markLeftover(query.link);
      return;
    }
    const position = parseWalPosition(query.position);
    const coversAll = isLast && query.commits === this.#changes.commits && this.#changes.isClean;
    if (coversAll) standbys.recordPosition(versions.now, position);
    else standbys.recordCommitted(query.version, position);
  }
}
