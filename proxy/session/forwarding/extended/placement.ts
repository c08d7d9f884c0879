/**
 * Chooses the nodes for a statement or portal of the extended protocol. Usually routing decides; but a
 * cursor, an open segment or a transaction can require other nodes.
 */
import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { literal } from "../../../../core/sql/syntax/quoting.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { NodesRoute } from "../../../routing/routes.ts";
import { lateBeginSql } from "../../../routing/transaction_blocks.ts";
import type { Targets } from "../../handler/internal_responses.ts";
import {
  affectsAllNodes,
  isFetch,
  resolvesAtExecute,
  takesSnapshot,
} from "../../protocol/effects.ts";
import { IDLE, type NodeLink } from "../../protocol/pending_response.ts";
import { endsTransaction } from "../../protocol/transaction_ends.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import type { Portal, Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import type { InternalQueries } from "../internal_queries/internal_queries.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import { isDeferrableSet } from "../settings/pooled_sets.ts";

type Pinned = { readonly links: readonly NodeLink[]; readonly reason: RouteReason };

export class Placement {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #locations: StatementLocations;
  readonly #internalQueries: InternalQueries;
  /** The reason for the result of the last `route`. */
  reason: RouteReason = "read";

  constructor(
    session: SessionContext,
    names: ClientNames,
    locations: StatementLocations,
    internalQueries: InternalQueries,
  ) {
    this.#session = session;
    this.#names = names;
    this.#locations = locations;
    this.#internalQueries = internalQueries;
  }

  /** The nodes with the cursor that the statement names; all that may have cursors or portals for CLOSE ALL. */
  holdersFor(
    { cursor }: StatementAnalysis,
    protocol: Protocol,
  ): ReturnType<Placement["holdersOf"]> {
    if (cursor === undefined) return undefined;
    if (cursor !== "") return this.holdersOf(cursor, protocol);
    const { responses, transaction, primaryLink, router } = this.#session;
    if (transaction.reportedStatus !== "T") return undefined;
    if (!responses.empty) return "wait";
    const portals = [...this.#names.portals.values()].filter(({ isOpen }) => isOpen !== "no");
    return responses.links.filter(
      (link) =>
        link !== undefined &&
        (link === primaryLink ||
          link.id === router.snapshotNode ||
          portals.some(({ links }) => links.includes(link))),
    ) as NodeLink[];
  }

  /**
   * The nodes with this portal or cursor. "wait": a pending response or internal query will show
   * whether it is still open.
   */
  holdersOf(portal: string, protocol: Protocol): readonly NodeLink[] | "wait" | undefined {
    const { responses, router, nodes, segment, transaction } = this.#session;
    if (portal === "" || transaction.reportedStatus === "E") return undefined;
    if (this.#names.cursors.has(portal)) {
      const elsewhere = router.snapshotNode;
      return elsewhere === undefined ? nodes.primaryOnly : nodes.linksOf([elsewhere]);
    }
    const existing = this.#names.portals.get(portal);
    if (existing === undefined || existing.isOpen === "no") return undefined;
    const isInSegment = existing.segment === segment.number;
    if (!isInSegment && !responses.empty) {
      // A message can then follow only to the portal's node, which knows whether that is open.
      const isOnActiveNode = existing.links.every((link) => responses.isOnlyPendingOn(link));
      return isOnActiveNode && responses.pipeline === undefined ? undefined : "wait";
    }
    if (!isInSegment && !transaction.isOpen) return undefined;
    const links = nodes.alive(existing.links);
    if (existing.isOpen === "yes") return links;
    this.#queryPortalOpen(existing, nodes.mainOf(links), protocol);
    return "wait";
  }

  #queryPortalOpen(portal: Portal, link: NodeLink, protocol: Protocol): void {
    const sql = `SELECT pg_catalog.count(*) FROM pg_catalog.pg_cursors WHERE name OPERATOR(pg_catalog.=) ${literal(portal.name)}`;
    const onRow = (values?: readonly (string | null)[]) => {
      portal.isOpen = values?.[0] === "0" ? "no" : "yes";
    };
    this.#internalQueries.row(link, sql, protocol, onRow, onRow);
  }

  /** Whether the name stands for an open portal of a Bind, and for no cursor. */
  isOpenPortal(name: string): boolean {
    return this.#names.portals.get(name)?.isOpen === "yes" && !this.#names.cursors.has(name);
  }

  /** Whether a failed transaction has a portal of this name. */
  isOpenInFailure(portal: string): boolean {
    if (portal === "" || !this.#session.transaction.rejectsStatements) return false;
    const existing = this.#names.portals.get(portal);
    return existing?.isOpen === "yes";
  }

  /** Whether the last `route` has only guessed the node for a Parse, so that the Bind must decide. */
  isGuess = false;

  /** Returns undefined if a catalog lookup or pending response must complete first. */
  route(
    analysis: StatementAnalysis,
    sql: string,
    step: "Parse" | "Bind",
  ): readonly NodeLink[] | undefined {
    const session = this.#session;
    const { nodes } = session;
    this.isGuess = false;
    const holders = this.holdersFor(analysis, "extended");
    if (holders !== undefined) {
      this.reason = "cursor";
      if (holders !== "wait") return holders;
      session.waitDrained();
      return undefined;
    }
    if (this.#staysOnPrimary(analysis)) {
      this.reason = this.#segmentReason(analysis);
      return this.#withUsedPrepared(analysis, sql, nodes.primaryOnly);
    }
    const route = session.router.decide(analysis, sql, "extended");
    switch (route.kind) {
      case "lookup":
        if (step === "Parse" && this.#mustSkipLookup(analysis)) return this.#guess(analysis);
        this.#internalQueries.resolveRoute(route, "extended", takesSnapshot(analysis, "Parse"));
        return undefined;
      case "proxy":
        this.reason = route.why === "show_pool" ? "read" : route.why;
        return nodes.primaryOnly;
      case "nodes": {
        this.reason = route.why;
        const links = this.#inTransaction(analysis, nodes.linksOf(route.nodes));
        const all = session.nodeTransactions.withFormerReaders(analysis, route.why, links);
        return this.#withUsedPrepared(analysis, sql, all);
      }
    }
  }

  /**
   * Parsing a COPY takes no snapshot. A catalog lookup would, preventing a later isolation level
   * change.
   */
  #mustSkipLookup({ statement }: StatementAnalysis): boolean {
    const { segment, transaction } = this.#session;
    const isBegun = transaction.isOpen || segment.isOpen;
    return statement.kind === "copy" && isBegun && transaction.snapshotNode === undefined;
  }

  #guess(analysis: StatementAnalysis): readonly NodeLink[] {
    const { nodes, router } = this.#session;
    this.isGuess = true;
    const node = router.loadBalanceNode ?? router.routedPrimary;
    this.reason = "load_balanced";
    return this.#inTransaction(analysis, nodes.linksOf([node]));
  }

  /**
   * Whether the statement follows its segment to the primary. A snapshot on a standby takes
   * precedence.
   */
  #staysOnPrimary(analysis: StatementAnalysis): boolean {
    const { segment, router } = this.#session;
    return (
      segment.staysOnPrimary && !affectsAllNodes(analysis) && router.snapshotNode === undefined
    );
  }

  /** Drivers send the first read with its BEGIN. It counts like the other reads of the block. */
  #segmentReason({ isStatelessRead }: StatementAnalysis): RouteReason {
    const { staysOnPrimary, writing } = this.#session.router.session;
    return isStatelessRead && staysOnPrimary && !writing ? "read_write_transaction" : "segment";
  }

  /**
   * Prepares the statements that this one executes. Returns undefined if it must wait for
   * responses.
   */
  #withUsedPrepared(
    analysis: StatementAnalysis,
    sql: string,
    links: readonly NodeLink[],
  ): readonly NodeLink[] | undefined {
    if (
      resolvesAtExecute(analysis) ||
      this.#locations.prepareUsed(analysis, sql, "extended", links)
    )
      return links;
    this.#session.waitDrained();
    return undefined;
  }

  /**
   * When a transaction began within a query string of several statements, only the primary has it. A simple
   * read may run outside of it on a standby, as with Pgpool-II. A portal could not, as it would be closed
   * at the end of its segment. The transaction can only be ended on the primary.
   */
  #inTransaction(analysis: StatementAnalysis, links: readonly NodeLink[]): readonly NodeLink[] {
    const { isOpen, mayLackBegin } = this.#session.transaction;
    const outside = isOpen ? links.some(({ status }) => status === IDLE) : this.#missesBegin(links);
    if (!outside || (links.length > 1 && !endsTransaction(analysis))) return links;
    this.reason = mayLackBegin || !isOpen ? "not_begun" : "multi_statement_transaction";
    return this.#session.nodes.primaryOnly;
  }

  /** Whether this standby was chosen after a BEGIN, which no status shows before its Sync. */
  #missesBegin(links: readonly NodeLink[]): boolean {
    const { primaryLink, transaction } = this.#session;
    if (transaction.status === "I" || links.length > 1) return false;
    return links[0] !== primaryLink && links[0]?.isQuiescent === true;
  }

  /**
   * Whether a Query must go to the primary, as the session has chosen this standby after the BEGIN of its
   * transaction. A process id has a meaning only on its own server.
   */
  lacksTransaction(links: readonly NodeLink[], reason: RouteReason): boolean {
    const { transaction, responses } = this.#session;
    if (!transaction.isOpen || !responses.empty || reason === "backend_pid") return false;
    if (!transaction.mayLackBegin || transaction.begunOn === "primary") return false;
    return links.length === 1 && links[0]?.status === IDLE;
  }

  // ---------------------------------------------------------------- prepared statements

  forBind(statement: Prepared): readonly NodeLink[] | undefined {
    if (this.isPlaced(statement)) return this.#session.nodes.alive(statement.links);
    return this.route(statement.analysis, statement.sql, "Bind");
  }

  /** Whether this segment has already chosen the nodes for the statement, and they are still right. */
  isPlaced({ segment: decidedIn, epoch, links }: Prepared): boolean {
    const { segment, nodes } = this.#session;
    if (decidedIn !== segment.number || segment.staysOnPrimary) return false;
    return epoch === segment.epoch || links.includes(nodes.primaryLink);
  }

  /** Whether the Parse may have been discarded with an earlier segment. */
  isUnconfirmed({ state, parsedIn }: Prepared): boolean {
    const { segment, responses } = this.#session;
    return state !== "confirmed" && parsedIn !== segment.number && !responses.empty;
  }

  /**
   * Whether all these nodes can get the statement. A statement of SQL's PREPARE is not prepared for a Bind
   * on another node.
   */
  isAvailableOn(links: readonly NodeLink[], { name, hasNoParse }: Prepared): boolean {
    if (!hasNoParse) return true;
    return links.every((link) => this.#names.statements.bySql(name)?.isOn(link));
  }

  /** The node for a Describe of this statement. "wait": see `holdersOf`. */
  forDescribe(statement: Prepared): NodeLink | "wait" {
    const { nodes, router, segment, transaction } = this.#session;
    const { on, links, analysis, segment: decidedIn } = statement;
    // PostgreSQL takes the columns of a FETCH from its cursor, which may be on another node by now.
    const holders = isFetch(analysis) ? this.holdersFor(analysis, "extended") : undefined;
    if (holders !== undefined) return holders === "wait" ? holders : nodes.mainOf(holders);
    const link = nodes.mainOf(nodes.alive(decidedIn === segment.number ? links : on));
    if (nodes.mayReplayOwnLock(link)) return nodes.primaryLink;
    // Revalidating the statement would take the transaction's snapshot before the WAL fence.
    const isFenced = decidedIn === segment.number || router.snapshotNode === link.id;
    if (router.fence !== undefined && !isFenced) return nodes.primaryLink;
    // The node may lack a transaction that began within a query string of several statements. The
    // transaction may also have failed.
    return transaction.isOpen && link.status === IDLE ? nodes.primaryLink : link;
  }

  // ---------------------------------------------------------------- PGPOOL EXPLAIN ROUTE

  /** The nodes for a statement with this route at the moment. */
  targetsOf(analysis: StatementAnalysis, route: NodesRoute, protocol: Protocol): Targets {
    const { nodes, nodeTransactions } = this.#session;
    const pinned = this.#pinnedTo(analysis, route, protocol);
    const links = isDeferrableSet(this.#session, analysis)
      ? nodes.primaryOnly
      : (pinned?.links ?? nodes.linksOf(route.nodes));
    const main = nodes.mainOf(links);
    const targets = nodeTransactions.targetsOf(analysis, links, main);
    return { nodes: targets.map(({ id }) => id), main: main.id, reason: pinned?.reason };
  }

  /**
   * The nodes that session state pins the statement to, and why. Undefined if the route applies.
   */
  #pinnedTo(
    analysis: StatementAnalysis,
    route: NodesRoute,
    protocol: Protocol,
  ): Pinned | undefined {
    const { nodes, segment, transaction } = this.#session;
    // The standby joins the transaction only when the statement runs.
    if (lateBeginSql(analysis, transaction) !== undefined && !segment.staysOnPrimary)
      return undefined;
    if (protocol === "simple") {
      if (this.lacksTransaction(nodes.linksOf(route.nodes), route.why))
        return { links: nodes.primaryOnly, reason: "not_begun" };
      const { links } = segment;
      const staysOnPrimary = links.length === 1 && links[0] === nodes.primaryLink;
      if (!staysOnPrimary || route.nodes.includes(nodes.primaryLink.id)) return undefined;
      return { links, reason: "segment" };
    }
    if (this.#staysOnPrimary(analysis)) return { links: nodes.primaryOnly, reason: "segment" };
    this.reason = route.why;
    const links = this.#inTransaction(analysis, nodes.linksOf(route.nodes));
    return this.reason === route.why ? undefined : { links, reason: this.reason };
  }
}
