/**
 * Asks the primary a question in the same write as a commit. The client does not wait for the answer, and sees no
 * error of it.
 *
 * The end of the WAL tells the next read at once which position a standby must have reached. The processes of lost
 * writers are looked for here too, because a pgpool whose clients only write has no read that would do so.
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

/** Sends a question that neither the client nor the session waits for (questions.ts). */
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
  /** The last change of the database and the number of commits of the session when pgpool asked. */
  readonly version: number;
  readonly commits: number;
  /** Undefined until the server has answered. */
  position: string | null | undefined;
};

export class CommitQuestions {
  readonly #cache: QueryCache;
  readonly #session: CachedSession;
  readonly #changes: SessionChanges;
  readonly #questions: BackgroundQuestions;
  #asked: Asked | undefined;
  /** The node that has not answered the question about lost writers yet. */
  #askedForWriters: NodeLink | undefined;
  /**
   * A transaction may be open behind the messages that were sent. A question in it could take its snapshot.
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

  /** A statement will be sent. */
  sent(facts: StatementFacts): void {
    const { statement } = facts;
    if (mayHoldSeveral(facts) || begins(facts) || isChained(statement)) this.#mayBeOpen = true;
    else if (endOf(statement) === "commit") this.#mayBeOpen = false;
  }

  /** Whether a commit was sent last, to `links`, so that a question may follow. */
  mayFollow(links: readonly NodeLink[]): boolean {
    if (!this.#changes.areCommitting || this.#mayBeOpen) return false;
    if (this.#asked !== undefined || this.#askedForWriters !== undefined) return false;
    const { primaryLink } = this.#session;
    return links.includes(primaryLink) && !primaryLink.lost;
  }

  /** Returns false when no lost writer is to be looked for now. The client's message ends at `end` of its chunk. */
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

  /** The client's message ends at `end` of its chunk. */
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

  /** All answers have come. `isOver`: no transaction is open either, so the changes are committed. */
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
    // Other sessions may have committed changes meanwhile that are behind the position.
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
