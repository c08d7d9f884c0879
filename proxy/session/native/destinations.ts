/**
 * Native replication: selects the nodes for a statement and rewrites its SQL when there are
 * several.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { ProxyReason, RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import type { Rewriting } from "../../../core/sql/rewrite/rewrite.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import { cancelled } from "../../protocol/messages.ts";
import type { Protocol } from "../../routing/route.ts";
import type { LookupRoute, Route } from "../../routing/routes.ts";
import { needsLookup } from "../handler/internal_responses.ts";
import { isTooLong } from "../router/statement_rewriter.ts";
import { CurrentColumns } from "./current_columns.ts";
import { PortalHolders, type Portals } from "./extended/portal_holders.ts";
import { readsData } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { ReplicaGroupHost, Script } from "./scripts.ts";

/**
 * The snapshot query or a catalog lookup failed, so the statement's effect on the nodes is unknown.
 */
export type LookupFailure = { readonly kind: "unknown"; readonly error: Uint8Array };

/** Where a statement is executed. */
export type Destination =
  | { readonly kind: "replicas"; readonly replicas: readonly Replica[]; readonly why: RouteReason }
  | { readonly kind: "proxy"; readonly why: ProxyReason }
  | LookupFailure;

const none: readonly never[] = [];
/** Each lookup is a column, and PostgreSQL allows 1664. The rest go in another query. */
const LOOKUPS_MAX = 500;
const NOT_ANALYZED = "the nodes may differ after a statement that pgpool cannot analyse";
const NOT_ANALYZED_DETAIL =
  "It has over 500 consecutive operator characters or comments, or a backslash while standard_conforming_strings is off. Timestamps, including column defaults, are evaluated separately on each node.";

const tooLong = errorResponse({
  severity: "ERROR",
  code: "54000",
  message: "statement is too long to replicate",
  detail: "It may use the current time or a default that would differ between the nodes.",
  hint: "Split it into statements of at most one million characters, or use COPY.",
});

export class Destinations {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  readonly #holders: PortalHolders;
  readonly currentColumns: CurrentColumns;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, portals: Portals) {
    this.#host = host;
    this.#holders = new PortalHolders(group, portals);
    this.#group = group;
    this.currentColumns = new CurrentColumns(host, group);
  }

  *decide(analysis: StatementAnalysis, sql: string, protocol: Protocol): Script<Destination> {
    const { cancels } = this.#group;
    const before = cancels.clientCount;
    const destination = yield* this.#decide(analysis, sql, protocol);
    return cancels.clientCount > before && destination.kind !== "unknown"
      ? yield* this.#fail(cancelled)
      : destination;
  }

  *#decide(analysis: StatementAnalysis, sql: string, protocol: Protocol): Script<Destination> {
    const group = this.#group;
    if (this.#lacksSnapshot && !(yield* group.takeSnapshot({ analysis, protocol })))
      return yield* this.#fail(cancelled);
    // The response shows whether the transaction is read-only, which matters for functions that may
    // write.
    if (!analysis.isStateless || analysis.calledFunctions.length > 0)
      yield* group.turn.waitForSnapshots();
    const error = group.turn.isTakingSnapshot ? undefined : group.internalError();
    if (error !== undefined) return { kind: "unknown", error };
    const holders = analysis.cursor === undefined ? none : yield* this.#holders.find(analysis);
    if (holders instanceof Uint8Array) return yield* this.#fail(holders);
    if (holders.length > 0) return { kind: "replicas", replicas: holders, why: "cursor" };
    const { router } = this.#host;
    const route = yield* this.withLookups(() => {
      const decided = router.decide(analysis, sql, protocol);
      return decided.kind === "lookup" && group.failed ? undefined : decided;
    });
    if (route === undefined)
      return { kind: "replicas", replicas: group.members, why: "replicated" };
    if (route.kind === "unknown") return route;
    const destination = this.#fromRoute(route);
    const isReplicated = destination.kind === "replicas" && destination.replicas.length > 1;
    return isReplicated && !group.failed && router.rewriter.cannotRewrite(analysis, sql)
      ? yield* this.#fail(tooLong)
      : destination;
  }

  /**
   * Like `decide`, but undefined if a lookup or snapshot is needed first. See
   * `Batch.takesSnapshots`.
   */
  tryDecide(
    analysis: StatementAnalysis,
    sql: string,
    protocol: Protocol,
    takesSnapshots = false,
  ): Destination | undefined {
    if (this.#lacksSnapshot && !takesSnapshots && readsData(analysis)) return undefined;
    if (this.mayNamePortal(analysis) || isTooLong(sql)) return undefined;
    const route = this.#host.router.decide(analysis, sql, protocol);
    return route.kind === "lookup" ? undefined : this.#fromRoute(route);
  }

  /** Whether the cursor that the statement names may be the portal of a read, which only some nodes have. */
  mayNamePortal(analysis: StatementAnalysis): boolean {
    return this.#holders.candidates(analysis).length > 0;
  }

  /**
   * Whether a client or internal transaction is open without snapshots. A Parse or catalog lookup
   * would make one node take its snapshot independently.
   */
  get #lacksSnapshot(): boolean {
    const { isSnapshotMode, inTransaction, internal, hasSnapshot } = this.#group;
    return isSnapshotMode && (inTransaction || internal) && !hasSnapshot;
  }

  #fromRoute(route: Exclude<Route, { kind: "lookup" }>): Destination {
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
  *withLookups<T>(attempt: () => T | LookupRoute): Script<T | LookupFailure> {
    for (;;) {
      const found = attempt();
      if (!needsLookup(found)) return found;
      const failed = yield* this.#runLookups(found);
      if (failed !== undefined) return failed;
    }
  }

  *#runLookups(route: LookupRoute): Script<LookupFailure | undefined> {
    const lookups = route.lookups.slice(0, LOOKUPS_MAX);
    const group = this.#group;
    const { router, ports } = this.#host;
    const { waits } = ports.recorder;
    for (;;) {
      const { main } = group;
      if (main === undefined) return yield* group.terminateNoNodes();
      waits.begin();
      let response = yield* group.queryRow(main, router.lookups.queryOf(lookups, main.id));
      if (
        response?.values &&
        !response.error &&
        router.lookups.mayMissDdl(lookups, response.values)
      )
        response = yield* this.currentColumns.refresh(main, lookups, response.values);
      waits.end();
      if (response === undefined) continue;
      if (response.error !== undefined) {
        waits.clear();
        return yield* this.#fail(response.error);
      }
      router.lookups.onResult(lookups, response.values, main.id);
      return undefined;
    }
  }

  /** The statement failed before reaching any node, so abort the transaction on all of them. */
  *#fail(cause: Uint8Array): Script<LookupFailure> {
    const error = this.#group.internalError() ?? cause;
    yield* this.#group.abortOnAll();
    return { kind: "unknown", error };
  }

  // ---------------------------------------------------------------- for several nodes

  /**
   * The SQL rewrite for running on several nodes. EXECUTE passes the values as parameters on every
   * node.
   */
  rewriting(
    analysis: StatementAnalysis,
    sql: string,
    replicas: readonly Replica[],
  ): Rewriting | undefined {
    const { router } = this.#host;
    const applies = replicas.length > 1 || analysis.executed.length > 0;
    if (!applies || this.#group.failed) {
      router.rewriter.rewritten.clear();
      return undefined;
    }
    if (!this.#hasWarned && replicas.length > 1 && !analysis.isAnalysed && !isTooLong(sql)) {
      this.#hasWarned = true;
      this.#host.replication.warn(NOT_ANALYZED, NOT_ANALYZED_DETAIL);
    }
    return router.rewriter.rewriting(analysis, sql);
  }
  /** Warn about unanalyzed statements only once per session. */
  #hasWarned = false;

  locks(
    analysis: StatementAnalysis,
    sql: string,
    replicas: readonly Replica[],
  ): readonly InsertLock[] {
    if (replicas.length === 1 || this.#group.failed) return none;
    return this.#host.router.rewriter.insertLocks(analysis, sql);
  }
}
