/**
 * Decides which nodes receive a message, whose response is forwarded, and whether it may be sent
 * while responses are pending.
 */
import type { NodeId } from "../../../core/base/state.ts";
import { FAILED, IDLE, type NodeLink } from "../protocol/due_response.ts";
import type { Need } from "./emulated_server.ts";
import type { Replies } from "./replies.ts";
import type { UnbegunNodes } from "./unbegun_nodes.ts";

interface Leases {
  hold(links: readonly NodeLink[]): boolean;
  awaitsExamination(node: NodeId): boolean;
}

interface Ports {
  primaryNeeded(): void;
  readonly leases?: Leases | undefined;
}

interface Judged {
  /** Whether one of these nodes may be lost, which is being checked. */
  areJudged(links: readonly NodeLink[]): boolean;
}

interface Router {
  /** The node to which routes send writes, which may differ from that of the session. */
  readonly routedPrimary: NodeId;
}

export class SessionNodes {
  readonly #replies: Replies;
  readonly #ports: Ports;
  readonly #losses: Judged;
  readonly #router: Router;
  /** Which messages must wait until no responses are pending. */
  #held: "nothing" | "statements" | "all" = "nothing";
  /** Created by the first deferred BEGIN. */
  unbegun: UnbegunNodes | undefined;

  constructor(replies: Replies, ports: Ports, losses: Judged, router: Router) {
    this.#replies = replies;
    this.#ports = ports;
    this.#losses = losses;
    this.#router = router;
  }

  // ---------------------------------------------------------------- target nodes

  get primaryLink(): NodeLink {
    return this.#replies.primaryLink;
  }

  linksOf(nodes: readonly NodeId[]): readonly NodeLink[] {
    const { links } = this.#replies;
    const only = nodes[0];
    if (nodes.length === 1 && only !== undefined) return (links[only] ?? this.primaryLink).alone;
    const found = nodes.map((id) => links[id]).filter((link) => link !== undefined);
    if (found.length === 0) return this.write;
    return found.length === nodes.length ? found : this.#withNodeForWrites(nodes, found);
  }

  /**
   * The session lacks one of `nodes`, which may be the next primary. A statement for all nodes must not run on standbys
   * alone then. It waits for that primary, or also goes to the former one if the session still writes there.
   */
  #withNodeForWrites(nodes: readonly NodeId[], found: readonly NodeLink[]): readonly NodeLink[] {
    const { primaryLink } = this;
    if (primaryLink.lost) return this.write;
    const isForPrimary = nodes.includes(this.#router.routedPrimary);
    if (!isForPrimary || found.includes(primaryLink)) return found;
    return [...found, primaryLink].sort((a, b) => a.id - b.id);
  }

  get write(): readonly NodeLink[] {
    return this.primaryLink.alone;
  }

  /** The links that are still connected, or the primary if none is. */
  alive(links: readonly NodeLink[]): readonly NodeLink[] {
    const known = this.#replies.links;
    const first = links[0];
    if (links.length === 1 && first !== undefined && known[first.id] === first) return links;
    const alive = links.filter((link) => known[link.id] === link);
    return alive.length === 0 ? this.write : alive;
  }

  /** Whether the link is still connected and can run an internal query now. */
  canAsk(link: NodeLink): boolean {
    const isOwn = this.#replies.links[link.id] === link && !link.lost;
    return isOwn && !link.skipping && link.status !== FAILED;
  }

  /** The link whose responses are forwarded to the client. */
  mainOf(links: readonly NodeLink[]): NodeLink {
    if (links.includes(this.primaryLink)) return this.primaryLink;
    return links[0] ?? this.primaryLink;
  }

  /** The links without a deferred BEGIN. */
  begun(links: readonly NodeLink[]): readonly NodeLink[] {
    return this.unbegun?.begun(links) ?? links;
  }

  /**
   * Runs the callback for each node when it receives the message: now, or with its deferred BEGIN.
   */
  note(links: readonly NodeLink[], note: (link: NodeLink) => void): void {
    for (const link of links) if (this.unbegun?.notesLater(link, note) !== true) note(link);
  }

  // ---------------------------------------------------------------- ordering

  /** Whether transaction or statement pooling is in use. */
  get areShared(): boolean {
    return this.#ports.leases !== undefined;
  }

  /** Whether the session must stay on its primary until the settings there are inspected. */
  get awaitsExamination(): boolean {
    const { id, lost } = this.primaryLink;
    return !lost && this.#ports.leases?.awaitsExamination(id) === true;
  }

  /**
   * Whether a message may be sent to `links` now. The response from `main` is forwarded. `need`
   * determines whether a deferred BEGIN must be sent first.
   */
  mayFollow(links: readonly NodeLink[], main: NodeLink, need?: Need): boolean {
    const { primaryLink } = this;
    if (primaryLink.lost && this.#needsPrimary(links)) return false;
    if (this.#losses.areJudged(links)) return false;
    const replies = this.#replies;
    if (replies.empty) {
      if (this.unbegun !== undefined) return this.unbegun.mayGo(links, main, need);
      return this.#ports.leases?.hold(links) ?? true;
    }
    if (this.#held === "all" || this.unbegun?.mayRunOutside(links, need) === true) return false;
    const isAdmitted = typeof need === "object" && replies.pipeline?.admits(need, links) === true;
    if (isAdmitted && this.unbegun?.needNotBegin(links, main, need) !== false) return true;
    replies.pipeline = undefined;
    if (this.isHeld) return false;
    if (this.unbegun?.mayFollow(links, need) === false) return false;
    // A read on a standby must not continue when the transaction has failed on the primary.
    const isTogether = main === primaryLink || main.status === primaryLink.status;
    if (links.length === 1 && replies.isOnlyDueFrom(main)) return isTogether;
    return links.length > 1 && replies.isOnlyDueFromAll(links, main);
  }

  /** Like `mayFollow`, for a Sync, which is allowed even while statements are blocked. */
  maySync(links: readonly NodeLink[], main: NodeLink): boolean {
    const held = this.#held;
    if (held !== "all" && this.#replies.pipeline?.admitsSync(links)) return true;
    if (held === "statements") this.#held = "nothing";
    const mayGo = this.mayFollow(links, main, "nothing");
    if (held === "statements") this.#held = held;
    return mayGo;
  }

  /**
   * Whether the message must wait for the next primary, as the old one is lost and the message is not part
   * of its lost transaction.
   */
  #needsPrimary(links: readonly NodeLink[]): boolean {
    const lost = this.primaryLink;
    if (lost.inSegment || !links.includes(lost)) return false;
    if (!this.#replies.empty) return true; // a pending response may end that transaction
    if (lost.status !== IDLE) return false;
    this.#ports.primaryNeeded();
    return true;
  }

  get isHeld(): boolean {
    return this.#held !== "nothing";
  }

  /**
   * Blocks messages until no responses are pending. `statements` still allows the Sync and whatever
   * a `Pipeline` admits.
   */
  holdNext(what: "statements" | "all" = "statements"): void {
    if (this.#held !== "all") this.#held = what;
  }

  drained(): void {
    this.#held = "nothing";
  }
}
