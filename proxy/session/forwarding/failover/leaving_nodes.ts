/** Closes connections that the session no longer needs, once they have no pending responses. */
import { isLive } from "../../../../core/base/state.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { type DueResponse, IDLE, type NodeLink } from "../../protocol/due_response.ts";
import { Prepared } from "../../statements/statements.ts";
import { factsOf } from "../due_statements.ts";

export const DIVERGED = "its answer differs from the main node's";

/** Whether the message leaves no state after its transaction, so that the node can stay in use. */
export function leavesNothing(due: DueResponse): boolean {
  const { kind, subject } = due;
  if (kind === "Parse" && !(subject instanceof Prepared && subject.name === "")) return false;
  return kind === "Sync" || factsOf(due)?.isPlain === true;
}

type Leaving = { readonly link: NodeLink; readonly why: string; readonly atLeisure?: boolean };

export class LeavingNodes {
  readonly #session: SessionContext;
  readonly #leaving: Leaving[] = [];

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /** The node failed where the main node did not, so later reads there could differ. */
  diverged(link: NodeLink): void {
    this.#leaving.push({ link, why: DIVERGED });
  }

  /** An operator has detached a node, which may finish what it is doing for this session. */
  retire(link: NodeLink, atLeisure: boolean): void {
    const why = "the node was detached";
    const isFree = link.queue.size === 0 && !link.inSegment;
    const isPrimary = link === this.#session.primaryLink;
    const mayGo = atLeisure ? isFree && this.#isDoneWith(link) : isFree || isPrimary;
    // A detach overrides an earlier graceful drain.
    const leavesAsSoon = (each: Leaving) => each.link === link && (atLeisure || !each.atLeisure);
    if (mayGo) this.#session.nodeLost(link, why);
    else if (!this.#leaving.some(leavesAsSoon)) this.#leaving.push({ link, why, atLeisure });
  }

  /**
   * Whether the session has no transaction or exclusive state on the node. The status shows a
   * transaction only after its Sync.
   */
  #isDoneWith(link: NodeLink): boolean {
    const { primaryLink, left, nodes } = this.#session;
    const hasMore = left === "state" || link.unexamined === "committed" || nodes.awaitsExamination;
    return link.status === IDLE && !link.inSegment && (link !== primaryLink || !hasMore);
  }

  /** Called when no responses are pending. */
  drop(): void {
    if (this.#leaving.length === 0) return;
    const session = this.#session;
    for (const leaving of this.#leaving.splice(0)) {
      const { link, why, atLeisure = false } = leaving;
      if (session.replies.links[link.id] !== link) continue;
      const node = session.router.cluster.nodes[link.id];
      if (atLeisure && node !== undefined && isLive(node)) continue; // the detach command was rejected
      if (atLeisure && !this.#isDoneWith(link)) {
        this.#leaving.push(leaving);
        continue;
      }
      // The transaction must fail when its snapshot is lost.
      if (link === session.primaryLink || link.id === session.router.snapshotNode) {
        session.nodeLost(link, why);
        continue;
      }
      session.replies.drop(link);
      session.router.lost(link.id);
      session.ports.dropped(link, why);
    }
    session.stream.nodeDrained(); // a dropped node may have caused the backpressure
  }
}
