/**
 * Handles lost connections in native replication. The other nodes have the same data and the same
 * transaction, so the session can continue with them. But the lost node must leave the cluster, as it would
 * miss later writes.
 */
import { isLive } from "../../../core/base/state.ts";
import { connectionLost } from "../forwarding/responses/failover/lost_server.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

interface Session extends ReplicaGroupHost {
  readonly group: ReplicaGroup;
  readonly executor: { onConnectionLost(why: string): void };
}

export class ReplicaLosses {
  readonly #session: Session;
  /** Lost connections whose nodes are still members of the cluster. */
  readonly #suspect = new Set<Replica>();
  /** Nodes that an operator has detached, which are used until the transaction has ended. */
  readonly #retiring = new Set<Replica>();

  constructor(session: Session) {
    this.#session = session;
  }

  /** Whether a disconnected node has yet to be confirmed up or down. */
  get hasSuspects(): boolean {
    return this.#suspect.size > 0;
  }

  onLost(link: Replica, message: string): void {
    const { router, replication } = this.#session;
    const node = router.cluster.nodes[link.id];
    const isMember = node !== undefined && isLive(node);
    if (!link.lost) {
      this.#drop(link, message);
      this.#session.group.updateMembers();
      this.#session.client.stream.nodeDrained(); // this node may have caused the backpressure
      if (isMember) {
        this.#suspect.add(link);
        replication.lost(link);
      }
    }
    if (!isMember) this.#remove(link);
  }

  #drop(link: Replica, why: string): void {
    const { router, ports } = this.#session;
    link.markLost(why);
    router.onNodeLost(link.id);
    ports.servers.dropped(link, why);
  }

  #remove(link: Replica): void {
    this.#suspect.delete(link);
    this.#retiring.delete(link);
    if (!link.lost) this.#drop(link, "the node was detached");
    const { group } = this.#session;
    if (group.links[link.id] === link) group.remove(link);
  }

  retire(link: Replica): void {
    if (link.lost) this.#remove(link);
    else this.#retiring.add(link);
  }

  /** Drops the detached nodes, as no transaction is open. */
  dropRetired(): void {
    for (const link of this.#retiring) this.#remove(link);
  }

  /** The node is up and stays in the cluster, so the session must be terminated. */
  onNodeAlive(link: Replica): void {
    const session = this.#session;
    const { group, replication } = session;
    if (!this.#suspect.has(link)) return;
    const end = { kind: "broken", reason: link.lossReason } as const;
    session.toClient(link.fatalError ?? connectionLost("FATAL", link, link.lossReason));
    this.#suspect.delete(link);
    session.executor.onConnectionLost(`the connection to node ${link.id} was lost`);
    if (link.commit === "bound") {
      // The other nodes have committed what this one may lack, so they finish the work.
      group.mismatches.onLostDuringCommit(link);
      session.client.end(end);
      return;
    }
    if (link.commit === "undoing" || group.members.some(({ commit }) => commit !== "free")) {
      // The transaction is ending on another node, so the others finish the work.
      session.client.end(end);
      return;
    }
    // The other nodes have not committed and roll back on disconnect. A server that rejected COMMIT
    // with a FATAL error has not committed either.
    const hasRefused = link.fatalError !== undefined && !link.hasCompleted;
    if (link.commit === "ahead" && !hasRefused) group.mismatches.onLostDuringCommit(link);
    for (const each of group.members) {
      if (each.isCancellable) void replication.cancel(each);
    }
    session.client.finish(end);
  }
}
