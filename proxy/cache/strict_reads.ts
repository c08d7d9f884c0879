/**
 * `read_consistency = strict`: a standby runs a read only if it has replayed everything that was committed
 * before the read arrived, by any client. pgpool may not know of all writes, so both servers are asked for
 * their positions. Reads at the same time share the answers.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { Changes, StatementFacts } from "../../core/sql/analysis/facts.ts";
import type { Freshness, FreshnessQuestions } from "../routing/freshness.ts";
import type { QueryCache } from "./query_cache.ts";
import type { ServerKey } from "./standby_progress.ts";

/** The functions of a session that are needed to decide where it can read. */
export type ReadingSession = {
  /** The server that would run a read sent to this node now. */
  readonly serverOf: (node: NodeId) => ServerKey;
  /** Since when the connection to this node has been open, as a serial number of `StandbyProgress`. */
  readonly openSince: (node: NodeId) => number;
  /** Whether this node and the primary can return WAL positions. */
  readonly tellsPosition: (node: NodeId) => boolean;
  /** Whether a query can be sent now; else the read waits and is decided on again. */
  readonly mayAsk: () => boolean;
  /** Whether the session may read pg_proc and the catalogs of relations; undefined when that must be asked. */
  readonly mayReadCatalogs: () => boolean | undefined;
  /** The changes by the present transaction. */
  readonly uncommitted: () => Changes;
  /** Whether the transaction uses one snapshot for all statements. */
  readonly keepsSnapshot: () => boolean;
};

/**
 * The most rounds of queries: the position, the replay position, and both once more when an answer was too
 * old.
 */
const ROUNDS_MAX = 4;

export class StrictReads implements Freshness {
  readonly #cache: QueryCache;
  readonly #session: ReadingSession;
  /** The last change that the present read must see. */
  #wanted: number | undefined;
  #rounds = 0;

  constructor(cache: QueryCache, session: ReadingSession) {
    this.#cache = cache;
    this.#session = session;
  }

  of(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions {
    this.#lacking = undefined;
    const found = this.#look(facts, node);
    if (typeof found === "object" && ++this.#rounds <= ROUNDS_MAX) return found;
    this.readFailed();
    return found === "shown" ? "shown" : "missing";
  }

  #look(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions {
    if (facts !== undefined && readsNothing(facts)) return "shown";
    const { standbys, versions } = this.#cache;
    const { serverOf, openSince, tellsPosition, uncommitted, keepsSnapshot } = this.#session;
    // The query would take the transaction's snapshot before the replay position is known.
    if (uncommitted().kind !== "nothing" || keepsSnapshot()) return "missing";
    this.#wanted ??= versions.mark();
    if (standbys.shows(serverOf(node), this.#wanted, openSince(node))) return "shown";
    this.#lacking = this.#wanted;
    if (!tellsPosition(node)) return "missing";
    if (!standbys.knows(this.#wanted)) {
      // Other pgpools on the same memcached store no results of a lost writer's tables until its process has ended.
      const pids = this.#cache.orphans();
      const aboutWriters = pids === undefined ? [] : [{ kind: "processes", pids } as const];
      return { questions: [{ kind: "position" }, ...aboutWriters], node: undefined };
    }
    if (this.#hasAsked === this.#wanted) return "missing";
    if (this.#session.mayAsk()) this.#hasAsked = this.#wanted;
    return { questions: [{ kind: "replayed" }], node };
  }
  /** The change up to which the standby was last asked. */
  #hasAsked: number | undefined;

  /** The next read must also see later commits. */
  readFailed(): void {
    this.#wanted = undefined;
    this.#rounds = 0;
  }

  /** Each read asks anew. */
  shows(): boolean {
    return false;
  }

  /** Another session may have asked another standby at the same time. */
  showsInstead(node: NodeId): boolean {
    const { serverOf, openSince } = this.#session;
    const wanted = this.#lacking;
    return (
      wanted !== undefined && this.#cache.standbys.shows(serverOf(node), wanted, openSince(node))
    );
  }
  /** The change that was missing on the last node. */
  #lacking: number | undefined;

  readonly alwaysAsks = true;
  readonly isAhead = false;
  whenEven(): void {}
  answered(): void {}
  sawPrimary(): void {}
  transactionEnded(): void {}
}

const readsNothing = ({ cache, reachesUnnamed }: StatementFacts): boolean =>
  cache.mayForce &&
  cache.reads.length === 0 &&
  cache.functions.length === 0 &&
  reachesUnnamed === "nothing";
