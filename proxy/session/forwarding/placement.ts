/**
 * Chooses the nodes for a statement or portal of the extended protocol. Usually routing decides; but a
 * cursor, an open segment or a transaction can require other nodes.
 */
import type { RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Protocol } from "../../routing/route.ts";
import type { NodesRoute } from "../../routing/routes.ts";
import type { Targets } from "../handler/own_answers.ts";
import type { SessionContext } from "../handler/ports.ts";
import { IDLE, type NodeLink } from "../protocol/due_response.ts";
import { concernsAll, fetches, looksLate, takesSnapshot } from "../protocol/effects.ts";
import { endsTransaction } from "../protocol/transaction_ends.ts";
import type { ClientNames } from "../statements/client_names.ts";
import type { Portal, Prepared } from "../statements/statements.ts";
import type { StatementPlaces } from "./prepared/statement_places.ts";
import type { Questions } from "./questions.ts";

type Bound = { readonly links: readonly NodeLink[]; readonly why: RouteReason };

export class Placement {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #places: StatementPlaces;
  readonly #questions: Questions;
  /** The reason for the result of the last `route`. */
  why: RouteReason = "read";

  constructor(
    session: SessionContext,
    names: ClientNames,
    places: StatementPlaces,
    questions: Questions,
  ) {
    this.#session = session;
    this.#names = names;
    this.#places = places;
    this.#questions = questions;
  }

  /** The nodes with the cursor that the statement names; all that may have cursors or portals for CLOSE ALL. */
  holdersFor({ cursor }: StatementFacts, protocol: Protocol): ReturnType<Placement["holdersOf"]> {
    if (cursor === undefined) return undefined;
    if (cursor !== "") return this.holdersOf(cursor, protocol);
    const { replies, transaction, primaryLink, router } = this.#session;
    if (transaction.told !== "T") return undefined;
    if (!replies.empty) return "wait";
    const portals = [...this.#names.portals.values()].filter(({ isOpen }) => isOpen !== "no");
    return replies.links.filter(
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
    const { replies, router, nodes, segment, transaction } = this.#session;
    if (portal === "" || transaction.told === "E") return undefined;
    if (this.#names.cursors.has(portal)) {
      const elsewhere = router.snapshotNode;
      return elsewhere === undefined ? nodes.write : nodes.linksOf([elsewhere]);
    }
    const known = this.#names.portals.get(portal);
    if (known === undefined || known.isOpen === "no") return undefined;
    const isHere = known.segment === segment.number;
    if (!isHere && !replies.empty) {
      // A message can then follow only to the portal's node, which knows whether that is open.
      const isAtWork = known.links.every((link) => replies.isOnlyDueFrom(link));
      return isAtWork && replies.pipeline === undefined ? undefined : "wait";
    }
    if (!isHere && !transaction.isOpen) return undefined;
    const links = nodes.alive(known.links);
    if (known.isOpen === "yes") return links;
    this.#askWhetherOpen(known, nodes.mainOf(links), protocol);
    return "wait";
  }

  #askWhetherOpen(portal: Portal, link: NodeLink, protocol: Protocol): void {
    const sql = `SELECT pg_catalog.count(*) FROM pg_catalog.pg_cursors WHERE name OPERATOR(pg_catalog.=) ${literal(portal.name)}`;
    const answered = (values?: readonly (string | null)[]) => {
      portal.isOpen = values?.[0] === "0" ? "no" : "yes";
    };
    this.#questions.row(link, sql, protocol, answered, answered);
  }

  /** Whether the name stands for an open portal of a Bind, and for no cursor. */
  isOpenPortal(name: string): boolean {
    return this.#names.portals.get(name)?.isOpen === "yes" && !this.#names.cursors.has(name);
  }

  /** Whether a failed transaction has a portal of this name. */
  isOpenInFailure(portal: string): boolean {
    if (portal === "" || !this.#session.transaction.refusesStatements) return false;
    const known = this.#names.portals.get(portal);
    return known?.isOpen === "yes";
  }

  /** Whether the last `route` has only guessed the node for a Parse, so that the Bind must decide. */
  isGuess = false;

  /** Returns undefined if a catalog lookup or pending response must complete first. */
  route(
    facts: StatementFacts,
    sql: string,
    step: "Parse" | "Bind",
  ): readonly NodeLink[] | undefined {
    const session = this.#session;
    const { nodes } = session;
    this.isGuess = false;
    const holders = this.holdersFor(facts, "extended");
    if (holders !== undefined) {
      this.why = "cursor";
      if (holders !== "wait") return holders;
      session.waitDrained();
      return undefined;
    }
    if (this.#staysOnPrimary(facts)) {
      this.why = "segment";
      return this.#withUsedPrepared(facts, sql, nodes.write);
    }
    const route = session.router.decide(facts, sql, "extended");
    switch (route.kind) {
      case "ask":
        if (step === "Parse" && this.#mustNotAsk(facts)) return this.#guess(facts);
        this.#questions.first(route, "extended", takesSnapshot(facts, "Parse"));
        return undefined;
      case "proxy":
        this.why = route.why === "show_pool" ? "read" : route.why;
        return nodes.write;
      case "nodes": {
        this.why = route.why;
        const links = this.#inTransaction(facts, nodes.linksOf(route.nodes));
        const all = session.nodeTransactions.withFormerReaders(facts, route.why, links);
        return this.#withUsedPrepared(facts, sql, all);
      }
    }
  }

  /**
   * Parsing a COPY takes no snapshot. A catalog lookup would, preventing a later isolation level
   * change.
   */
  #mustNotAsk({ statement }: StatementFacts): boolean {
    const { segment, transaction } = this.#session;
    const isBegun = transaction.isOpen || segment.isOpen;
    return statement.kind === "copy" && isBegun && transaction.snapshotNode === undefined;
  }

  #guess(facts: StatementFacts): readonly NodeLink[] {
    const { nodes, router } = this.#session;
    this.isGuess = true;
    this.why = "load_balanced";
    return this.#inTransaction(
      facts,
      nodes.linksOf([router.loadBalanceNode ?? router.routedPrimary]),
    );
  }

  /**
   * Whether the statement follows its segment to the primary. A snapshot on a standby takes
   * precedence.
   */
  #staysOnPrimary(facts: StatementFacts): boolean {
    const { segment, router } = this.#session;
    return segment.staysOnPrimary && !concernsAll(facts) && router.snapshotNode === undefined;
  }

  /**
   * Prepares the statements that this one executes. Returns undefined if it must wait for
   * responses.
   */
  #withUsedPrepared(
    facts: StatementFacts,
    sql: string,
    links: readonly NodeLink[],
  ): readonly NodeLink[] | undefined {
    if (looksLate(facts) || this.#places.prepareUsed(facts, sql, "extended", links)) return links;
    this.#session.waitDrained();
    return undefined;
  }

  /**
   * When a transaction began within a query string of several statements, only the primary has it. A simple
   * read may run outside of it on a standby, as with Pgpool-II. A portal could not, as it would be closed
   * at the end of its segment. The transaction can only be ended on the primary.
   */
  #inTransaction(facts: StatementFacts, links: readonly NodeLink[]): readonly NodeLink[] {
    const { isOpen, mayLackBegin } = this.#session.transaction;
    const outside = isOpen ? links.some(({ status }) => status === IDLE) : this.#missesBegin(links);
    if (!outside || (links.length > 1 && !endsTransaction(facts))) return links;
    this.why = mayLackBegin || !isOpen ? "not_begun" : "multi_statement_transaction";
    return this.#session.nodes.write;
  }

  /** Whether this standby was chosen after a BEGIN, which no status shows before its Sync. */
  #missesBegin(links: readonly NodeLink[]): boolean {
    const { primaryLink, transaction } = this.#session;
    if (transaction.status === "I" || links.length > 1) return false;
    return links[0] !== primaryLink && links[0]?.isAtRest === true;
  }

  /**
   * Whether a Query must go to the primary, as the session has chosen this standby after the BEGIN of its
   * transaction. A process id has a meaning only on its own server.
   */
  lacksTransaction(links: readonly NodeLink[], why: RouteReason): boolean {
    const { transaction, replies } = this.#session;
    if (!transaction.isOpen || !replies.empty || why === "backend_pid") return false;
    if (!transaction.mayLackBegin || transaction.begunOn === "primary") return false;
    return links.length === 1 && links[0]?.status === IDLE;
  }

  // ---------------------------------------------------------------- prepared statements

  forBind(statement: Prepared): readonly NodeLink[] | undefined {
    if (this.isPlaced(statement)) return this.#session.nodes.alive(statement.links);
    return this.route(statement.facts, statement.sql, "Bind");
  }

  /** Whether this segment has already chosen the nodes for the statement, and they are still right. */
  isPlaced({ segment: decidedIn, epoch, links }: Prepared): boolean {
    const { segment, nodes } = this.#session;
    if (decidedIn !== segment.number || segment.staysOnPrimary) return false;
    return epoch === segment.epoch || links.includes(nodes.primaryLink);
  }

  /** Whether the Parse may have been discarded with an earlier segment. */
  isDoubtful({ state, parsedIn }: Prepared): boolean {
    const { segment, replies } = this.#session;
    return state !== "confirmed" && parsedIn !== segment.number && !replies.empty;
  }

  /**
   * Whether all these nodes can get the statement. A statement of SQL's PREPARE is not prepared for a Bind
   * on another node.
   */
  knowAll(links: readonly NodeLink[], { name, hasNoParse }: Prepared): boolean {
    if (!hasNoParse) return true;
    return links.every((link) => this.#names.statements.bySql(name)?.isOn(link));
  }

  /** The node for a Describe of this statement. "wait": see `holdersOf`. */
  describing(statement: Prepared): NodeLink | "wait" {
    const { nodes, segment, transaction } = this.#session;
    const { on, links, facts, segment: decidedIn } = statement;
    // PostgreSQL takes the columns of a FETCH from its cursor, which may be on another node by now.
    const holders = fetches(facts) ? this.holdersFor(facts, "extended") : undefined;
    if (holders !== undefined) return holders === "wait" ? holders : nodes.mainOf(holders);
    const link = nodes.mainOf(nodes.alive(decidedIn === segment.number ? links : on));
    // The node may lack a transaction that began within a query string of several statements. The
    // transaction may also have failed.
    return transaction.isOpen && link.status === IDLE ? nodes.primaryLink : link;
  }

  // ---------------------------------------------------------------- PGPOOL EXPLAIN ROUTE

  /** The nodes for a statement with this route at the moment. */
  targetsOf(facts: StatementFacts, route: NodesRoute, protocol: Protocol): Targets {
    const { nodes, nodeTransactions } = this.#session;
    const bound = this.#boundTo(facts, route, protocol);
    const links = bound?.links ?? nodes.linksOf(route.nodes);
    const main = nodes.mainOf(links);
    const targets = nodeTransactions.targetsOf(facts, links, main);
    return { nodes: targets.map(({ id }) => id), main: main.id, why: bound?.why };
  }

  /**
   * The nodes that session state pins the statement to, and why. Undefined if the route applies.
   */
  #boundTo(facts: StatementFacts, route: NodesRoute, protocol: Protocol): Bound | undefined {
    const { nodes, segment } = this.#session;
    if (protocol === "simple") {
      if (this.lacksTransaction(nodes.linksOf(route.nodes), route.why))
        return { links: nodes.write, why: "not_begun" };
      const { links } = segment;
      const staysOnPrimary = links.length === 1 && links[0] === nodes.primaryLink;
      if (!staysOnPrimary || route.nodes.includes(nodes.primaryLink.id)) return undefined;
      return { links, why: "segment" };
    }
    if (this.#staysOnPrimary(facts)) return { links: nodes.write, why: "segment" };
    this.why = route.why;
    const links = this.#inTransaction(facts, nodes.linksOf(route.nodes));
    return this.why === route.why ? undefined : { links, why: this.why };
  }
}
