/**
 * Native replication: selects the nodes for a statement and rewrites its SQL when there are
 * several.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { ProxyReason, RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import type { Rewriting } from "../../../core/sql/rewrite/rewrite.ts";
import type { Protocol } from "../../routing/route.ts";
import type { AskRoute, Route } from "../../routing/routes.ts";
import { isQuestion } from "../handler/own_answers.ts";
import { cancelled } from "../protocol/messages.ts";
import { PortalHolders, type Portals } from "./extended/portal_holders.ts";
import { looksAtData } from "./node_requests.ts";
import { PresentColumns } from "./present_columns.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { ReplicaGroupHost, Script } from "./scripts.ts";

/**
 * The snapshot query or a catalog lookup failed, so the statement's effect on the nodes is unknown.
 */
export type AskingFailed = { readonly kind: "unknown"; readonly error: Uint8Array };

/** Where a statement is executed. */
export type Destination =
  | { readonly kind: "replicas"; readonly replicas: readonly Replica[]; readonly why: RouteReason }
  | { readonly kind: "proxy"; readonly why: ProxyReason }
  | AskingFailed;

const none: readonly never[] = [];
/** Each lookup is a column, and PostgreSQL allows 1664. The rest go in another query. */
const QUESTIONS_MAX = 500;
const UNREAD = "the nodes may differ after a statement that pgpool cannot analyse";
const UNREAD_DETAIL =
  "It is too long, has over 500 signs or comments in a row, or has a backslash while standard_conforming_strings is off. Each node uses its own time for it, also in defaults.";

export class Destinations {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  readonly #holders: PortalHolders;
  readonly presentColumns: PresentColumns;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, portals: Portals) {
    this.#host = host;
    this.#holders = new PortalHolders(group, portals);
    this.#group = group;
    this.presentColumns = new PresentColumns(host, group);
  }

  *decide(facts: StatementFacts, sql: string, protocol: Protocol): Script<Destination> {
    const { cancels } = this.#group;
    const before = cancels.ofClient;
    const way = yield* this.#decide(facts, sql, protocol);
    return cancels.ofClient > before && way.kind !== "unknown" ? yield* this.#fail(cancelled) : way;
  }

  *#decide(facts: StatementFacts, sql: string, protocol: Protocol): Script<Destination> {
    const group = this.#group;
    if (this.#lacksSnapshot && !(yield* group.takeSnapshot({ facts, protocol })))
      return yield* this.#fail(cancelled);
    // The response shows whether the transaction is read-only, which matters for functions that may
    // write.
    if (!facts.isPlain || facts.calledFunctions.length > 0) yield* group.turn.taken();
    const error = group.turn.isTaking ? undefined : group.ownError();
    if (error !== undefined) return { kind: "unknown", error };
    const holders = facts.cursor === undefined ? none : yield* this.#holders.find(facts);
    if (holders instanceof Uint8Array) return yield* this.#fail(holders);
    if (holders.length > 0) return { kind: "replicas", replicas: holders, why: "cursor" };
    const { router } = this.#host;
    const route = yield* this.known(() => {
      const decided = router.decide(facts, sql, protocol);
      return decided.kind === "ask" && group.failed ? undefined : decided;
    });
    if (route === undefined)
      return { kind: "replicas", replicas: group.members, why: "replicated" };
    return route.kind === "unknown" ? route : this.#of(route);
  }

  /**
   * Like `decide`, but undefined if a lookup or snapshot is needed first. See
   * `Batch.takesSnapshots`.
   */
  decideAtOnce(
    facts: StatementFacts,
    sql: string,
    protocol: Protocol,
    takesSnapshots = false,
  ): Destination | undefined {
    if (this.#lacksSnapshot && !takesSnapshots && looksAtData(facts)) return undefined;
    if (this.mayNamePortal(facts)) return undefined;
    const route = this.#host.router.decide(facts, sql, protocol);
    return route.kind === "ask" ? undefined : this.#of(route);
  }

  /** Whether the cursor that the statement names may be the portal of a read, which only some nodes have. */
  mayNamePortal(facts: StatementFacts): boolean {
    return this.#holders.possible(facts).length > 0;
  }

  /**
   * Whether a client or internal transaction is open without snapshots. A Parse or catalog lookup
   * would make one node take its snapshot independently.
   */
  get #lacksSnapshot(): boolean {
    const { isSnapshotMode, inTransaction, internal, hasSnapshot } = this.#group;
    return isSnapshotMode && (inTransaction || internal) && !hasSnapshot;
  }

  #of(route: Exclude<Route, { kind: "ask" }>): Destination {
    if (route.kind === "proxy") return route;
    const { why } = route;
    return { kind: "replicas", replicas: this.#replicasOf(route.nodes, why), why };
  }

  #replicasOf(nodes: readonly NodeId[], why: RouteReason): readonly Replica[] {
    const { links, members, main } = this.#group;
    if (why === "replicated" || why === "multi_statement") return members;
    const found: Replica[] = [];
    for (const id of nodes) {
      const link = links[id];
      if (link !== undefined && !link.lost) found.push(link);
    }
    return found.length > 0 || main === undefined ? found : [main];
  }

  /** Retries `attempt`, running the lookups it requests, until it returns a result. */
  *known<T>(attempt: () => T | AskRoute): Script<T | AskingFailed> {
    for (;;) {
      const found = attempt();
      if (!isQuestion(found)) return found;
      const failed = yield* this.#ask(found);
      if (failed !== undefined) return failed;
    }
  }

  *#ask(route: AskRoute): Script<AskingFailed | undefined> {
    const questions = route.questions.slice(0, QUESTIONS_MAX);
    const group = this.#group;
    const { router, ports } = this.#host;
    const { waits } = ports.notes;
    for (;;) {
      const { main } = group;
      if (main === undefined) return yield* group.nobodyLeft();
      waits.begin();
      let answer = yield* group.askRow(main, router.questions.sqlOf(questions));
      if (
        answer?.values &&
        !answer.error &&
        router.questions.mayMissDefinitions(questions, answer.values)
      )
        answer = yield* this.presentColumns.inAnswer(main, questions, answer.values);
      waits.end();
      if (answer === undefined) continue;
      if (answer.error !== undefined) {
        waits.forget();
        return yield* this.#fail(answer.error);
      }
      router.questions.answered(questions, answer.values, main.id);
      return undefined;
    }
  }

  /** The statement failed before reaching any node, so abort the transaction on all of them. */
  *#fail(cause: Uint8Array): Script<AskingFailed> {
    const error = this.#group.ownError() ?? cause;
    yield* this.#group.failTogether();
    return { kind: "unknown", error };
  }

  // ---------------------------------------------------------------- for several nodes

  /**
   * The SQL rewrite for running on several nodes. EXECUTE passes the values as parameters on every
   * node.
   */
  rewriting(
    facts: StatementFacts,
    sql: string,
    replicas: readonly Replica[],
  ): Rewriting | undefined {
    const { router } = this.#host;
    const isMeant = replicas.length > 1 || facts.executed.length > 0;
    if (!isMeant || this.#group.failed) {
      router.texts.rewritten.clear();
      return undefined;
    }
    if (!this.#hasWarned && replicas.length > 1 && router.texts.isLeftUnread(facts, sql)) {
      this.#hasWarned = true;
      this.#host.replication.warn(UNREAD, UNREAD_DETAIL);
    }
    return router.texts.rewriting(facts, sql);
  }
  /** Warn about unanalyzed statements only once per session. */
  #hasWarned = false;

  locks(facts: StatementFacts, sql: string, replicas: readonly Replica[]): readonly InsertLock[] {
    if (replicas.length === 1 || this.#group.failed) return none;
    return this.#host.router.texts.insertLocks(facts, sql);
  }
}
