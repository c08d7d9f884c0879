/**
 * Keeps a server's idle_in_transaction_session_timeout and idle_session_timeout from firing while the
 * client waits in pgpool, and the former while it is active on another server. PostgreSQL stops the timers
 * on any message and restarts them at ReadyForQuery. So Flush, which has no response, stops them, and Sync
 * starts them.
 */

import { flushMessage } from "../../protocol/internal_messages.ts";
import { IDLE, type NodeLink } from "../../protocol/pending_response.ts";
import type { SessionPorts } from "./ports.ts";

/** What the timers need of a `RequestHandler`. */
export interface TimedNodes {
  readonly links: readonly (NodeLink | undefined)[];
  readonly primaryLink: NodeLink;
  /** Whether reads may be served from the query cache. */
  readonly usesQueryCache: boolean;
  /** False if one server is known to run the whole transaction, so its timer is correct. */
  readonly mayHaveIdleNodes: boolean;
  /** Whether the session would end if this node ended the transaction. */
  dependsOn(link: NodeLink): boolean;
  /** Sends each of these nodes a Sync while the client waits for nothing. False when the client's segment is open. */
  syncIdle(links: readonly NodeLink[]): boolean;
}

interface TimedSession {
  readonly requests: TimedNodes;
  readonly ports: Pick<SessionPorts, "leases">;
  readonly router: { readonly fence?: { readonly awaitedNode: unknown } | undefined };
  readonly stream: { readonly isMidMessage: boolean };
  readonly busy: boolean;
  readonly ended: boolean;
  readonly inTransaction: boolean;
  run<T>(task: () => T): T | undefined;
}

export class ServerIdleTimers {
  readonly #session: TimedSession;
  /** The nodes whose timers must be restarted, with their transaction status at the time. */
  #stopped: Map<NodeLink, NodeLink["status"]> | undefined;
  #isRestarted = false;

  constructor(session: TimedSession) {
    this.#session = session;
  }

  /** A message cannot be sent yet. Outside a block, a Flush for each short wait is not worth its cost. */
  onWaiting(): void {
    if (this.#session.inTransaction && this.#isWaiting) this.#stop("all");
  }

  /** PAUSE holds back a message. */
  onPaused(): void {
    this.#stop("all");
  }

  /** Called once a second. `wasActive`: the client has sent data since the last call. */
  tick(wasActive: boolean, isPaused: boolean): void {
    const session = this.#session;
    // A hung node may never respond to the internal Sync, which is not client activity.
    if (session.ended || (this.#isRestarted && !wasActive)) return;
    this.#isRestarted = false;
    if (isPaused || this.#isWaiting) this.#stop("all");
    else if (!session.busy && !(wasActive && session.inTransaction)) this.#restart();
    else if (this.#mayUseOtherNode) this.#stop("in_transaction");
  }

  /** Whether the client waits for a pooled connection, the WAL fence or a primary. */
  get #isWaiting(): boolean {
    const { busy, ports, requests, router } = this.#session;
    if (!busy) return false;
    const isFenced = router.fence?.awaitedNode !== undefined;
    return isFenced || ports.leases?.isWaiting === true || Boolean(requests.primaryLink.lost);
  }

  /** A single server runs all statements itself, so its timer is right. */
  get #mayUseOtherNode(): boolean {
    const { links, mayHaveIdleNodes, usesQueryCache } = this.#session.requests;
    return mayHaveIdleNodes && (usesQueryCache || links.filter(Boolean).length > 1);
  }

  #stop(which: "all" | "in_transaction"): void {
    const { requests, stream } = this.#session;
    // The primary may have got a part of a message of a failed COPY.
    const isReachable = (link: NodeLink | undefined): link is NodeLink =>
      link !== undefined &&
      this.#isHeld(link) &&
      !(stream.isMidMessage && link === requests.primaryLink);
    const isNeeded = (link: NodeLink) =>
      link.status === IDLE
        ? which === "all" && (link === requests.primaryLink || requests.dependsOn(link))
        : requests.dependsOn(link);
    // `run` would take a waiting request off the fast path.
    if (!requests.links.some(isReachable)) return;
    this.#session.run(() => {
      for (const link of requests.links.filter(isReachable).filter(isIdle).filter(isNeeded)) {
        link.sink.send(flushMessage);
        this.#stopped ??= new Map();
        this.#stopped.set(link, link.status);
      }
    });
  }

  #restart(): void {
    const stopped = this.#stopped;
    if (stopped === undefined) return;
    const { requests } = this.#session;
    this.#session.run(() => {
      // The end of a transaction has restarted them.
      const links = [...stopped]
        .flatMap(([link, status]) => (link.status === IDLE && status !== IDLE ? [] : link))
        .filter((link) => requests.links[link.id] === link && this.#isHeld(link) && isIdle(link));
      if (links.length > 0 && !requests.syncIdle(links)) return;
      this.#stopped = undefined;
      this.#isRestarted = links.length > 0;
    });
  }

  #isHeld({ connection, id }: NodeLink): boolean {
    return connection === "open" && this.#session.ports.leases?.isHeld?.(id) !== false;
  }
}

const isIdle = (link: NodeLink): boolean => !link.busy && !link.inSegment;
