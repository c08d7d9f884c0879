/**
 * Moves transaction pooling clients to new or recovered nodes, and applies weight changes. Clients
 * stay connected for weeks, so a rolling restart of the standbys would otherwise leave all reads on
 * the primary.
 */
import { isLive, type NodeId, primaryOrMain } from "../../../../core/base/state.ts";
import { nodeForSeed } from "../../../routing/balance.ts";
import type { SessionRouter } from "../../../session/router/router.ts";
import type { Session } from "../../../session/session.ts";
import type { UserPools } from "../user_pools.ts";

interface RebalancedClient {
  readonly state: { readonly pinReason: string | undefined };
  join(node: NodeId): void;
}

/**
 * Cap on the exponential backoff in seconds. The client may lose the node again for a
 * client-specific reason.
 */
const BACKOFF_MAX = 300;

const assignedNode = ({ session, cluster, rules }: SessionRouter) =>
  nodeForSeed(session, cluster, rules, session.balanceSeed);

/** Whether the session is missing a live node, or replication lag may have moved its reads. */
export function isUnbalanced(session: Session, live: readonly NodeId[]): boolean {
  for (const id of live) if (session.lacks(id)) return true;
  const { router } = session;
  if (router.isAdaptive) return false;
  const mayHaveMoved =
    live.length > 1 && router.rules.preferLowerDelay && !router.rules.statementLevel;
  return mayHaveMoved && assignedNode(router) !== router.loadBalanceNode;
}

export class Rebalancing {
  /** `requested` becomes `ready` at the next tick, so a client that cannot move tries only once a second. */
  #state: "balanced" | "requested" | "ready" = "balanced";
  readonly #client: RebalancedClient;
  readonly #pools: Pick<UserPools, "pool">;
  /** The current backoff and the time since the last move, in seconds. */
  #backoff = 0;
  #sinceMove = 0;

  constructor(client: RebalancedClient, pools: Pick<UserPools, "pool">) {
    this.#client = client;
    this.#pools = pools;
  }

  /** Whether `run` is to be called as soon as the client is between two transactions. */
  get isDue(): boolean {
    return this.#state === "ready";
  }

  request(cause: "cluster" | "client"): void {
    if (this.#state === "balanced") this.#state = "requested";
    if (cause === "cluster") this.#backoff = 0;
  }

  /** Called once a second. */
  tick(): void {
    if (++this.#sinceMove > 2 * BACKOFF_MAX) this.#backoff = 0;
    if (this.#state === "requested") this.#state = "ready";
  }

  run(session: Session): void {
    if (session.ended || session.busy || session.inTransaction || session.stream.isReading) return;
    const { router } = session;
    const links = session.currentLinks();
    this.#state = "requested";
    // A node may be about to become primary. The session switches by itself once it knows what
    // state it would lose.
    if (router.cluster.ongoing === "failback") return;
    const missing = router.cluster.nodes.filter(
      (node) => isLive(node) && session.lacks(node.id) && node.id !== router.primary,
    );
    // An adaptive client reads from a node as soon as it has joined it.
    if (router.isAdaptive && this.#sinceMove < this.#backoff) return;
    for (const { id } of missing) this.#client.join(id);
    if (router.isAdaptive) {
      if (missing.length > 0) this.#onMoved();
      this.#state = "balanced";
      return;
    }
    if (this.#client.state.pinReason !== undefined || this.#sinceMove < this.#backoff) return;
    if (links.some((link) => link?.isQuiescent === false)) return;
    const node = assignedNode(router);
    if (node === undefined) return;
    if (node !== router.loadBalanceNode) {
      if (node !== primaryOrMain(router.cluster) && !this.#pools.pool(node).growth.probe()) return;
      router.moveReads(node);
      this.#onMoved();
    }
    this.#state = "balanced";
  }

  #onMoved(): void {
    this.#backoff = Math.min(2 * this.#backoff || 1, BACKOFF_MAX);
    this.#sinceMove = 0;
  }
}
