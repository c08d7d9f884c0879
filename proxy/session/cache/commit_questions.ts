/**
 * Sends an internal query to the primary in the same write as a commit. The client neither waits
 * for it nor sees its errors.
 *
 * The WAL position lets the next read know what a standby must have replayed. Orphaned writer
 * processes are also checked here, since a write-only workload has no read to trigger that check.
 */
import { walPositionOf } from "../../../core/cluster/timeline.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { endOf, isChained } from "../../../core/sql/analysis/transaction_end.ts";
import { cacheSql, endedProcesses } from "../../cache/cache_questions.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { begins, mayHoldSeveral } from "../protocol/effects.ts";
import type { CachedSession, SessionChanges } from "./session_changes.ts";

const positionSql = cacheSql([{ kind: "position" }]);

/** Sends an internal query that neither the client nor the session waits for. */
export interface BackgroundQuestions {
  along(
    link: NodeLink,
    sql: string,
    end: number,
    answered: (values: readonly (string | null)[] | undefined) => void,
  ): void;
  left(link: NodeLink): void;
}

type Asked = {
  readonly link: NodeLink;
  /** The database version and the session's commit count when the query was sent. */
  readonly version: number;
  readonly commits: number;
  /** Undefined until the server responds. */
  position: string | null | undefined;
};

export class CommitQuestions {
  readonly #cache: QueryCache;
  readonly #session: CachedSession;
  readonly #changes: SessionChanges;
  readonly #questions: BackgroundQuestions;
  #asked: Asked | undefined;
  /** The node with a pending check for orphaned writers. */
  #askedForWriters: NodeLink | undefined;
  /**
   * The messages sent may leave a transaction open, and an internal query could then take its
   * snapshot.
   */
  #mayBeOpen = false;

  constructor(
    cache: QueryCache,
    session: CachedSession,
    changes: SessionChanges,
    questions: BackgroundQuestions,
  ) {
    this.#cache = cache;
    this.#session = session;
    this.#changes = changes;
    this.#questions = questions;
  }

  /** Call before sending a statement. */
  sent(facts: StatementFacts): void {
    const { statement } = facts;
    if (mayHoldSeveral(facts) || begins(facts) || isChained(statement)) this.#mayBeOpen = true;
    else if (endOf(statement) === "commit") this.#mayBeOpen = false;
  }

  /** Whether the last thing sent to `links` was a commit, so that an internal query may follow. */
  mayFollow(links: readonly NodeLink[]): boolean {
    if (!this.#changes.areCommitting || this.#mayBeOpen) return false;
    if (this.#asked !== undefined || this.#askedForWriters !== undefined) return false;
    const { primaryLink } = this.#session;
    return links.includes(primaryLink) && !primaryLink.lost;
  }

  /**
   * Returns false if no check is needed now. `end` is the end offset of the client's message in its
   * chunk.
   */
  askForWriters(end: number): boolean {
    const { primaryLink, router } = this.#session;
    const pids = primaryLink.id === router.primary ? this.#cache.orphans() : undefined;
    if (pids === undefined) return false;
    this.#askedForWriters = primaryLink;
    this.#questions.along(primaryLink, cacheSql([{ kind: "processes", pids }]), end, (values) => {
      this.#askedForWriters = undefined;
      this.#cache.orphansGone(endedProcesses(pids, values?.[0]));
    });
    return true;
  }

  /** `end` is the end offset of the client's message in its chunk. */
  askPosition(end: number): void {
    const { primaryLink } = this.#session;
    this.#cache.standbys.askedWithCommit();
    const asked: Asked = {
      link: primaryLink,
      version: this.#cache.versions.now,
      commits: this.#changes.commits,
      position: undefined,
    };
    this.#asked = asked;
    this.#questions.along(primaryLink, positionSql, end, (values) => {
      asked.position = values?.[0] ?? null;
    });
  }

  /**
   * Called when no responses are pending. `isIdle`: no transaction is open, so the changes are
   * committed.
   */
  drained(isOver: boolean): void {
    this.#mayBeOpen = !isOver;
    if (this.#askedForWriters === this.#session.primaryLink)
      this.#questions.left(this.#askedForWriters);
    this.#askedForWriters = undefined;
    const asked = this.#asked;
    if (asked === undefined) this.#changes.drained(isOver);
    else {
      this.#asked = undefined;
      this.#learn(asked, isOver);
    }
  }

  #learn(asked: Asked, isOver: boolean): void {
    const { versions, standbys } = this.#cache;
    // Other sessions may have committed past this position in the meantime.
    const isLast = versions.committed <= asked.version;
    this.#changes.drained(isOver);
    if (asked.link !== this.#session.primaryLink) return;
    if (asked.position === undefined) {
      this.#questions.left(asked.link);
      return;
    }
    const position = walPositionOf(asked.position);
    const isWhole = isLast && asked.commits === this.#changes.commits && this.#changes.none;
    if (isWhole) standbys.notePosition(versions.now, position);
    else standbys.noteCommitted(asked.version, position);
  }
}
