/**
 * Checks for orphaned writers in the same write as a commit, since a write-only workload has no read
 * to trigger that check. The client neither waits for the query nor sees its errors.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isChained, transactionEndOf } from "../../../core/sql/analysis/transaction_end.ts";
import { beginsTransaction, mayBeMultiStatement } from "../../protocol/effects.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { cacheSql, exitedProcesses } from "../../query_cache/cache_lookups.ts";
import type { QueryCache } from "../../query_cache/query_cache.ts";
import type { CachedSession } from "./session_changes.ts";

/** Sends an internal query that neither the client nor the session waits for. */
export interface BackgroundQueries {
  piggyback(
    link: NodeLink,
    sql: string,
    onResult: (values: readonly (string | null)[] | undefined) => void,
  ): void;
  markLeftover(link: NodeLink): void;
}

export class PostCommitQueries {
  readonly #cache: QueryCache;
  readonly #session: CachedSession;
  readonly #queries: BackgroundQueries;
  /** The node with a pending check for orphaned writers. */
  #orphanCheckLink: NodeLink | undefined;
  /**
   * The messages sent may leave a transaction open, and an internal query could then take its
   * snapshot.
   */
  #mayBeOpen = false;

  constructor(cache: QueryCache, session: CachedSession, queries: BackgroundQueries) {
    this.#cache = cache;
    this.#session = session;
    this.#queries = queries;
  }

  /** Call before sending a statement. */
  onSent(analysis: StatementAnalysis): void {
    const { statement } = analysis;
    if (mayBeMultiStatement(analysis) || beginsTransaction(analysis) || isChained(statement))
      this.#mayBeOpen = true;
    else if (transactionEndOf(statement) === "commit") this.#mayBeOpen = false;
  }

  /** Call after a commit was sent to `link`. */
  checkOrphans(link: NodeLink): void {
    const { primaryLink, router } = this.#session;
    if (this.#mayBeOpen || this.#orphanCheckLink !== undefined) return;
    if (link !== primaryLink || primaryLink.lost) return;
    const pids = primaryLink.id === router.primary ? this.#cache.orphans() : undefined;
    if (pids === undefined) return;
    this.#orphanCheckLink = primaryLink;
    this.#queries.piggyback(primaryLink, cacheSql([{ kind: "processes", pids }]), (values) => {
      this.#orphanCheckLink = undefined;
      this.#cache.onOrphansExited(exitedProcesses(pids, values?.[0]));
    });
  }

  /** Called when no responses are pending. `isIdle`: no transaction is open. */
  onDrained(isIdle: boolean): void {
    this.#mayBeOpen = !isIdle;
    if (this.#orphanCheckLink === this.#session.primaryLink)
      this.#queries.markLeftover(this.#orphanCheckLink);
    this.#orphanCheckLink = undefined;
  }
}
