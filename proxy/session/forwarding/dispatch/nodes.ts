/**
 * Decides which nodes receive a message, whose response is forwarded, and whether it may be sent
 * while responses are pending.
 */
import type { NodeId } from "../../../../core/base/state.ts";
import type { ClientTransaction } from "../../../routing/client_transaction.ts";
import { FAILED, IDLE, type NodeLink } from "../../protocol/pending_response.ts";
import type { Responses } from "../responses/responses.ts";
import type { DeferredBegins } from "../transactions/deferred_begins.ts";
import type { ServerNeed } from "../transactions/emulated_server.ts";

interface Leases {
  acquire(links: readonly NodeLink[]): boolean;
  isFree(node: NodeId): boolean;
  readonly state: { awaitsInspection(node: NodeId): boolean };
}

interface Ports {
  readonly servers: { primaryNeeded(): void };
  readonly leases?: Leases | undefined;
}

interface ShutdownChecks {
  /** Whether one of these nodes may be lost, which is being checked. */
  awaitsShutdownCheck(links: readonly NodeLink[]): boolean;
}

interface Router {
  /** The node to which routes send writes, which may differ from that of the session. */
  readonly routedPrimary: NodeId;
  readonly replaysWal: boolean;
  readonly transaction: ClientTransaction;
}

interface SessionDeps {
  readonly segment: { readonly staysOnPrimary: boolean };
}

export class SessionNodes {
  readonly #responses: Responses;
  readonly #ports: Ports;
  readonly #losses: ShutdownChecks;
  readonly #router: Router;
  readonly #session: SessionDeps;
  /** Which messages must wait until no responses are pending. */
  #blocked: "nothing" | "statements" | "all" = "nothing";
  /** Created by the first deferred BEGIN. */
  deferred: DeferredBegins | undefined;

  constructor(
    responses: Responses,
    ports: Ports,
    losses: ShutdownChecks,
    router: Router,
    session: SessionDeps,
  ) {
    this.#session = session;
    this.#responses = responses;
    this.#ports = ports;
    this.#losses = losses;
    this.#router = router;
  }

  // ---------------------------------------------------------------- target nodes

  get primaryLink(): NodeLink {
    return this.#responses.primaryLink;
  }

  linksOf(nodes: readonly NodeId[]): readonly NodeLink[] {
    const { links } = this.#responses;
    const only = nodes[0];
    if (nodes.length === 1 && only !== undefined) return (links[only] ?? this.primaryLink).asList;
    const found = nodes.map((id) => links[id]).filter((link) => link !== undefined);
    if (found.length === 0) return this.primaryOnly;
    return found.length === nodes.length ? found : this.#withPrimary(nodes, found);
  }

  /**
   * The session lacks one of `nodes`, which may be the next primary. A statement for all nodes must not run on standbys
   * alone then. It waits for that primary, or also goes to the former one if the session still writes there.
   */
  #withPrimary(nodes: readonly NodeId[], found: readonly NodeLink[]): readonly NodeLink[] {
    const { primaryLink } = this;
    if (primaryLink.lost) return this.primaryOnly;
    const isForPrimary = nodes.includes(this.#router.routedPrimary);
    if (!isForPrimary || found.includes(primaryLink)) return found;
    return [...found, primaryLink].sort((a, b) => a.id - b.id);
  }

  get primaryOnly(): readonly NodeLink[] {
    return this.primaryLink.asList;
  }

  /** The links that are still connected, or the primary if none is. */
  alive(links: readonly NodeLink[]): readonly NodeLink[] {
    const attached = this.#responses.links;
    const first = links[0];
    if (links.length === 1 && first !== undefined && attached[first.id] === first) return links;
    const alive = links.filter((link) => attached[link.id] === link);
    return alive.length === 0 ? this.primaryOnly : alive;
  }

  /** Whether the link is still connected and can run an internal query now. */
  canQuery(link: NodeLink): boolean {
    const isAttached = this.#responses.links[link.id] === link && !link.lost;
    return isAttached && !link.skipping && link.status !== FAILED && !this.mayReplayOwnLock(link);
  }

  replaysLocks(link: NodeLink): boolean {
    return link !== this.primaryLink && this.#router.replaysWal;
  }

  /**
   * Whether a Parse or Describe on this node could wait for the client's own ACCESS EXCLUSIVE lock.
   */
  mayReplayOwnLock(link: NodeLink): boolean {
    const { transaction } = this.#router;
    if (!this.replaysLocks(link)) return false;
    if (transaction.status === "I") return this.#session.segment.staysOnPrimary;
    return transaction.mayHaveLocked;
  }

  /** The link whose responses are forwarded to the client. */
  mainOf(links: readonly NodeLink[]): NodeLink {
    if (links.includes(this.primaryLink)) return this.primaryLink;
    return links[0] ?? this.primaryLink;
  }

  /** The links without a deferred BEGIN. */
  begun(links: readonly NodeLink[]): readonly NodeLink[] {
    return this.deferred?.begun(links) ?? links;
  }

  /**
   * Runs the callback for each node when it receives the message: now, or with its deferred BEGIN.
   */
  whenSent(links: readonly NodeLink[], whenSent: (link: NodeLink) => void): void {
    for (const link of links)
      if (this.deferred?.deferCallback(link, whenSent) !== true) whenSent(link);
  }

  // ---------------------------------------------------------------- ordering

  /** Whether the connections come from a shared pool. */
  get isPooled(): boolean {
    return this.#ports.leases !== undefined;
  }

  /** Whether the session must stay on its primary until the settings there are inspected. */
  get awaitsInspection(): boolean {
    const { id, lost } = this.primaryLink;
    return !lost && this.#ports.leases?.state.awaitsInspection(id) === true;
  }

  /**
   * Whether a message may be sent to `links` now. The response from `main` is forwarded. `need`
   * determines whether a deferred BEGIN must be sent first.
   */
  mayFollow(links: readonly NodeLink[], main: NodeLink, need?: ServerNeed): boolean {
    const { primaryLink } = this;
    if (primaryLink.lost && this.#needsPrimary(links)) return false;
    if (this.#losses.awaitsShutdownCheck(links)) return false;
    const responses = this.#responses;
    if (responses.empty) {
      if (this.deferred !== undefined) return this.deferred.maySend(links, main, need);
      return this.#ports.leases?.acquire(links) ?? true;
    }
    if (this.#blocked === "all" || this.deferred?.mayRunOutside(links, need) === true) return false;
    const isAdmitted = typeof need === "object" && responses.pipeline?.admits(need, links) === true;
    if (isAdmitted && this.deferred?.needNotBegin(links, main, need) !== false) return true;
    responses.pipeline = undefined;
    if (this.isBlocked) return false;
    if (this.deferred?.mayFollow(links, need) === false) return false;
    // A read on a standby must not continue when the transaction has failed on the primary.
    const isSameStatus = main === primaryLink || main.status === primaryLink.status;
    if (links.length === 1 && responses.isOnlyPendingOn(main)) return isSameStatus;
    return links.length > 1 && responses.isOnlyPendingOnAll(links, main);
  }

  /**
   * For a message whose route is not known yet. Acquires a connection to the primary, unless the
   * client is using one on any node.
   */
  acquireAny(): boolean {
    const { leases } = this.#ports;
    const { primaryLink, primaryOnly } = this;
    if (leases === undefined || !this.#responses.empty) return true;
    const isInUse = (link: NodeLink | undefined) =>
      link !== undefined && link !== primaryLink && !link.isQuiescent && !leases.isFree(link.id);
    if (this.#responses.links.some(isInUse)) return true;
    return primaryLink.lost ? !this.#needsPrimary(primaryOnly) : leases.acquire(primaryOnly);
  }

  /** Like `mayFollow`, for a Sync, which is allowed even while statements are blocked. */
  maySync(links: readonly NodeLink[], main: NodeLink): boolean {
    const blocked = this.#blocked;
    if (blocked !== "all" && this.#responses.pipeline?.admitsSync(links)) return true;
    if (blocked === "statements") this.#blocked = "nothing";
    const maySend = this.mayFollow(links, main, "nothing");
    if (blocked === "statements") this.#blocked = blocked;
    return maySend;
  }

  /**
   * Whether the message must wait for the next primary, as the old one is lost and the message is not part
   * of its lost transaction.
   */
  #needsPrimary(links: readonly NodeLink[]): boolean {
    const lost = this.primaryLink;
    if (lost.inSegment || !links.includes(lost)) return false;
    if (!this.#responses.empty) return true; // a pending response may end that transaction
    if (lost.status !== IDLE) return false;
    this.#ports.servers.primaryNeeded();
    return true;
  }

  get isBlocked(): boolean {
    return this.#blocked !== "nothing";
  }

  /**
   * Blocks messages until no responses are pending. `statements` still allows the Sync and whatever
   * a `Pipeline` admits.
   */
  blockNext(what: "statements" | "all" = "statements"): void {
    if (this.#blocked !== "all") this.#blocked = what;
  }

  onDrained(): void {
    this.#blocked = "nothing";
  }
}
