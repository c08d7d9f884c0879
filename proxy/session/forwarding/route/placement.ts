/**
 * Chooses the node for a statement. Usually routing decides, but a cursor, an open segment or the
 * transaction block can require another.
 */

import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { literal } from "../../../../core/sql/syntax/quoting.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { isMovableRead } from "../../../catalog/movable_reads.ts";
import { isFetch, takesSnapshot } from "../../../protocol/effects.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { NodesRoute } from "../../../routing/routes.ts";
import type { BlockLog } from "../../../transaction/block_log.ts";
import type { Target } from "../../../transaction/block_use.ts";
import type { ClientTransaction } from "../../../transaction/client_transaction.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { Targets } from "../../handler/internal_responses.ts";
import type { Portal, Prepared } from "../../statements/statements.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { BlockView } from "./block_target.ts";
import { targetInBlock } from "./block_target.ts";
import type { LookupsContext } from "./lookups.ts";
import { resolveRoute } from "./lookups.ts";
import { shapeOf, statementSize } from "./request_shape.ts";

type PlacementContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "names" | "primaryLink"
> &
  LookupsContext & {
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly internalQueries: InternalQueries;
    readonly segment: Segment;
  };

export type Routed = { readonly link: NodeLink; readonly reason: RouteReason };

/** The client's input, at the offset of a Query, Parse or Bind. `bytes` is undefined for a streamed Query. */
export type Input = { readonly bytes: Uint8Array | undefined; readonly at: number };

export class Placement implements BlockView {
  readonly #session: PlacementContext;
  /** Whether the last `route` has only guessed the node for a Parse, so that the Bind must decide. */
  isGuess = false;

  constructor(session: PlacementContext) {
    this.#session = session;
  }

  /** For the extended protocol. Returns undefined if a lookup or pending response must complete first. */
  route(
    { analysis, sql }: StatementText,
    step: "Parse" | "Bind",
    isStateless: boolean,
  ): Routed | undefined {
    const { nodes, primaryLink, router, segment } = this.#session;
    this.isGuess = false;
    const holder = this.holderFor(analysis, "extended");
    if (holder !== undefined)
      return holder === "wait" ? undefined : { link: holder, reason: "cursor" };
    if (segment.staysOnPrimary) {
      router.lastRouted = analysis;
      return { link: primaryLink, reason: this.#segmentReason(analysis) };
    }
    const route = (isStateless ? router.stateless : router).decide(analysis, sql, "extended");
    if (route.kind === "nodes") return { link: nodes.linkTo(route.main), reason: route.why };
    if (route.kind === "proxy") return { link: primaryLink, reason: "read" };
    if (step === "Parse" && this.#mustSkipLookup(analysis)) {
      this.isGuess = true;
      return { link: nodes.linkTo(router.routedPrimary), reason: "load_balanced" };
    }
    resolveRoute(this.#session, route, "extended", takesSnapshot(analysis, "Parse"));
    return undefined;
  }

  /** Parsing a COPY takes no snapshot. A catalog lookup would, preventing a later isolation level change. */
  #mustSkipLookup({ statement }: StatementAnalysis): boolean {
    const { block, segment, transaction } = this.#session;
    const isBegun = block.link !== undefined || segment.isOpen;
    return statement.kind === "copy" && isBegun && transaction.snapshotNode === undefined;
  }

  /** Drivers send the first read with its BEGIN. It counts like the other reads of the block. */
  #segmentReason({ destination, isStatelessRead, reason }: StatementAnalysis): RouteReason {
    if (destination !== "either") return reason;
    const { rules, session } = this.#session.router;
    const isFirstRead = isStatelessRead && !session.writing && !rules.balancesAllBlocks;
    return isFirstRead && !session.isBetweenBlocks ? "read_write_transaction" : "segment";
  }

  forBind(statement: Prepared, isStateless: boolean): Routed | undefined {
    if (!this.isPlaced(statement)) return this.route(statement, "Bind", isStateless);
    return { link: this.#session.nodes.aliveOf(statement.links), reason: statement.why };
  }

  /** Whether this segment has already chosen the node for the statement, and it is still right. */
  isPlaced({ segment: decidedIn, epoch, links }: Prepared): boolean {
    const { primaryLink, segment } = this.#session;
    if (decidedIn !== segment.number || segment.staysOnPrimary) return false;
    return epoch === segment.epoch || links.includes(primaryLink);
  }

  // ---------------------------------------------------------------- transaction blocks

  /** Applies the open block to a route. */
  inBlock(
    { analysis, sql }: StatementText,
    { link, reason }: Routed,
    { bytes, at }: Input,
  ): Target {
    const { transaction } = this.#session;
    if (!transaction.isOpen && !transaction.hasBegun) return { link, reason, use: "none" };
    const shape = bytes ? shapeOf(bytes, at) : "part";
    const size = bytes ? statementSize(bytes, at) : Infinity;
    const isParse = bytes?.[at] === FRONTEND.Parse;
    const target = targetInBlock({ analysis, sql, link, reason, shape, size }, this);
    this.isGuess ||= isParse && target.link !== link && target.use === "none";
    return target;
  }

  /** For a message with unknown effects. */
  get anyTarget(): Target {
    return { link: this.#session.primaryLink, reason: "write", use: "fix" };
  }

  get transaction(): ClientTransaction {
    return this.#session.transaction;
  }

  get primaryLink(): NodeLink {
    return this.#session.primaryLink;
  }

  get link(): NodeLink | undefined {
    return this.#session.block.link;
  }

  get log(): BlockLog | undefined {
    return this.#session.block.replayLog;
  }

  get defersChoice(): boolean {
    const { ports, primaryLink } = this.#session;
    return ports.leases?.defersChoice?.(primaryLink) === true;
  }

  get balancesAfterWrite(): boolean {
    const { onWrite, dmlAdaptive } = this.#session.router.rules;
    return onWrite === "off" || dmlAdaptive;
  }

  wouldWait({ id }: NodeLink): boolean {
    return this.#session.ports.leases?.wouldWait?.(id) === true;
  }

  isStandby(link: NodeLink): boolean {
    return this.#session.nodes.replaysLocks(link);
  }

  isMovableRead({ analysis, sql }: StatementText): boolean {
    const { primaryLink, router } = this.#session;
    if (router.session.isRetrying) return false;
    // The session's own source is a standby's while it has no connection to the primary.
    const { model: own } = router.catalog;
    const ofPrimary = own.sourceOn(primaryLink.id);
    const { model, changes } = ofPrimary.model === undefined ? own.source : ofPrimary;
    const isCurrent = model !== undefined && (changes === "none" || changes === "unknown");
    return isCurrent && isMovableRead(model, analysis, sql);
  }

  // ---------------------------------------------------------------- cursors and portals

  /** The node with the cursor that the statement names. */
  holderFor({ cursor }: StatementAnalysis, protocol: Protocol): NodeLink | "wait" | undefined {
    return cursor ? this.holderOf(cursor, protocol) : undefined;
  }

  /**
   * The node with this portal or cursor. "wait": a pending response or internal query will show
   * whether it is still open.
   */
  holderOf(portal: string, protocol: Protocol): NodeLink | "wait" | undefined {
    const { names, nodes, responses, segment, transaction } = this.#session;
    if (portal === "" || transaction.reportedStatus === "E") return undefined;
    if (names.cursors.has(portal)) return this.anyTarget.link;
    const existing = names.portals.get(portal);
    if (existing === undefined || existing.isOpen === "no") return undefined;
    const link = nodes.aliveOf(existing.links);
    const isInSegment = existing.segment === segment.number;
    // A message can then follow only to the portal's node, which knows whether that is open.
    if (!isInSegment && !responses.empty)
      return responses.isOnlyPendingOn(link) && responses.pipeline === undefined
        ? undefined
        : "wait";
    if (!isInSegment && !transaction.isOpen) return undefined;
    if (existing.isOpen === "yes") return link;
    this.#queryPortalOpen(existing, link, protocol);
    return "wait";
  }

  #queryPortalOpen(portal: Portal, link: NodeLink, protocol: Protocol): void {
    const sql = `SELECT pg_catalog.count(*) FROM pg_catalog.pg_cursors WHERE name OPERATOR(pg_catalog.=) ${literal(portal.name)}`;
    const onRow = (values?: readonly (string | null)[]) => {
      portal.isOpen = values?.[0] === "0" ? "no" : "yes";
    };
    this.#session.internalQueries.row(link, sql, protocol, onRow, onRow);
  }

  /** Whether the name stands for an open portal of a Bind, and for no cursor. */
  isOpenPortal(name: string): boolean {
    const { portals, cursors } = this.#session.names;
    return portals.get(name)?.isOpen === "yes" && !cursors.has(name);
  }

  // ---------------------------------------------------------------- prepared statements

  /** Whether the Parse may have been discarded with an earlier segment. */
  isUnconfirmed({ state, parsedIn }: Prepared): boolean {
    const { segment, responses } = this.#session;
    return state !== "confirmed" && parsedIn !== segment.number && !responses.empty;
  }

  /** A statement of SQL's PREPARE is not prepared for a Bind on another node. */
  isAvailableOn(link: NodeLink, { name, hasNoParse }: Prepared): boolean {
    return !hasNoParse || this.#session.names.statements.bySql(name)?.isOn(link) === true;
  }

  /** The node for a Describe of this statement. "wait": see `holderOf`. */
  forDescribe(statement: Prepared): NodeLink | "wait" {
    const { block, nodes, primaryLink, router, segment, transaction } = this.#session;
    const { on, links, analysis, segment: decidedIn } = statement;
    // PostgreSQL takes the columns of a FETCH from its cursor, which may be on another node by now.
    const holder = isFetch(analysis) ? this.holderFor(analysis, "extended") : undefined;
    if (holder !== undefined) return holder;
    const isPlaced = decidedIn === segment.number;
    if (block.link !== undefined) {
      // Revalidating the statement would take the transaction's snapshot before the WAL fence.
      const mayTakeSnapshot = block.isMovable && transaction.isolation !== "read_committed";
      return mayTakeSnapshot && !isPlaced ? primaryLink : block.link;
    }
    const link = nodes.aliveOf(isPlaced ? links : on);
    const isUnfenced = router.fence !== undefined && !isPlaced;
    return block.isOffline || isUnfenced || nodes.mayReplayOwnLock(link) ? primaryLink : link;
  }

  // ---------------------------------------------------------------- PGPOOL EXPLAIN ROUTE

  /** The node for a statement with this route at the moment. */
  targetsOf(analysis: StatementAnalysis, route: NodesRoute): Targets {
    const { nodes, primaryLink, segment, transaction } = this.#session;
    const routed: Routed = segment.staysOnPrimary
      ? { link: primaryLink, reason: "segment" }
      : { link: nodes.linkTo(route.main), reason: route.why };
    const statement = { analysis, sql: "", shape: "whole", size: 0 } as const;
    const { link, reason } = transaction.isOpen
      ? targetInBlock({ ...statement, ...routed }, this)
      : routed;
    return { nodes: [link.id], reason: link.id === route.main ? undefined : reason };
  }
}
