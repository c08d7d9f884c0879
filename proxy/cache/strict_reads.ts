/**
 * `read_consistency = strict`: a standby serves a read only if it has replayed every commit from
 * before the read arrived. Writes may bypass pgpool, so both servers are queried for WAL positions.
 * Concurrent reads share the results.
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
  /**
   * Whether the session can read pg_proc and the relation catalogs; undefined if not checked yet.
   */
  readonly mayReadCatalogs: () => boolean | undefined;
  /** Changes made by the current transaction. */
  readonly uncommitted: () => Changes;
  /** Whether the transaction uses one snapshot for all statements. */
  readonly keepsSnapshot: () => boolean;
};

/** Primary position and replay position, each retried once if stale. */
const ROUNDS_MAX = 4;

export class StrictReads implements Freshness {
  readonly #cache: QueryCache;
  readonly #session: ReadingSession;
  /** The version that the current read must see. */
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
      // Other pgpools sharing memcached cannot cache an orphaned writer's tables until its backend
      // exits.
      const pids = this.#cache.orphans();
      const aboutWriters = pids === undefined ? [] : [{ kind: "processes", pids } as const];
      return { questions: [{ kind: "position" }, ...aboutWriters], node: undefined };
    }
    if (this.#hasAsked === this.#wanted) return "missing";
    if (this.#session.mayAsk()) this.#hasAsked = this.#wanted;
    return { questions: [{ kind: "replayed" }], node };
  }
  /** The version for which the standby was last queried. */
  #hasAsked: number | undefined;

  /** The next read must also see later commits. */
  readFailed(): void {
    this.#wanted = undefined;
    this.#rounds = 0;
  }

  /** Every read needs a new query. */
  shows(): boolean {
    return false;
  }

  /** A concurrent session may have queried another standby. */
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
