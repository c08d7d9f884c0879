/** Closes connections that the session no longer needs, once they have no pending responses. */

import { isLive } from "../../../../../core/base/state.ts";
import { IDLE, type NodeLink } from "../../../../protocol/pending_response.ts";
import type { TransactionBlock } from "../../../../transaction/transaction_block.ts";
import type { SessionNodes } from "../../connections/nodes.ts";
import type { SessionCore } from "../../queue/session_core.ts";
import type { ConnectionLosses } from "./connection_losses.ts";

type RetiringNodesContext = Pick<
  SessionCore,
  "ports" | "router" | "stream" | "responses" | "primaryLink" | "stateLevel"
> & {
  readonly nodes: SessionNodes;
  readonly losses: ConnectionLosses;
  readonly block: TransactionBlock;
};

type Retiring = { readonly link: NodeLink; readonly reason: string; readonly graceful?: boolean };

export class RetiringNodes {
  readonly #session: RetiringNodesContext;
  readonly #retiring: Retiring[] = [];

  constructor(session: RetiringNodesContext) {
    this.#session = session;
  }

  /** An operator has detached a node, which may finish what it is doing for this session. */
  retire(link: NodeLink, graceful: boolean): void {
    const reason = "the node was detached";
    const isFree = link.queue.size === 0 && !link.inSegment;
    const isPrimary = link === this.#session.primaryLink;
    const mayClose = graceful ? isFree && this.#isDoneWith(link) : isFree || isPrimary;
    // A detach overrides an earlier graceful drain.
    const closesNoLater = (each: Retiring) => each.link === link && (graceful || !each.graceful);
    if (mayClose) this.#session.losses.lost(link, reason);
    else if (!this.#retiring.some(closesNoLater)) this.#retiring.push({ link, reason, graceful });
  }

  /**
   * Whether the session has no transaction or exclusive state on the node. The status shows a
   * transaction only after its Sync.
   */
  #isDoneWith(link: NodeLink): boolean {
    const { primaryLink, stateLevel, nodes } = this.#session;
    const hasState =
      stateLevel === "state" || link.uninspected === "committed" || nodes.awaitsInspection;
    return link.status === IDLE && !link.inSegment && (link !== primaryLink || !hasState);
  }

  /** Called when no responses are pending. */
  drop(): void {
    if (this.#retiring.length === 0) return;
    const session = this.#session;
    for (const retiring of this.#retiring.splice(0)) {
      const { link, reason, graceful = false } = retiring;
      if (session.responses.links[link.id] !== link) continue;
      const node = session.router.cluster.nodes[link.id];
      if (graceful && node !== undefined && isLive(node)) continue; // the detach command was rejected
      if (graceful && !this.#isDoneWith(link)) {
        this.#retiring.push(retiring);
        continue;
      }
      if (link === session.primaryLink || link === session.block.link) {
        session.losses.lost(link, reason);
        continue;
      }
      session.responses.drop(link);
      session.router.onNodeLost(link.id);
      session.ports.servers.dropped(link, reason);
    }
    session.stream.nodeDrained(); // a dropped node may have caused the backpressure
  }
}
