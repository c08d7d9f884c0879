/** `pgpool upgrade` in the old process: executes the commands that the new process forwards. */
import { once } from "node:events";
import type { ProcessControl } from "../../../core/base/ports.ts";
import { type ClusterState, nodeId, replicates } from "../../../core/base/state.ts";
import type { ControlPlane } from "../../../proxy/cluster/control_plane.ts";
import { adoptionOf, viewOf } from "../../../watchdog/election/requests.ts";
import type { AllClients } from "./all_clients.ts";
import { keyOf, type Note, type Order } from "./handover.ts";

export type OrderedServer = {
  readonly clients: AllClients;
  readonly cluster: Pick<ControlPlane, "state" | "carryOut" | "subscribe" | "isFailingOver">;
  readonly process: Pick<ProcessControl, "stop" | "reload">;
};

export const knownOrders: readonly Order["kind"][] = ["act", "drain", "cancel"];

export class SuccessorOrders {
  readonly #server: OrderedServer;
  /** Commands still in effect, by id. */
  readonly #orders = new Map<number, AbortController>();
  /** Resolves when the latest backend status is applied. */
  #adopted: Promise<unknown> = Promise.resolve();

  constructor(server: OrderedServer) {
    this.#server = server;
  }

  hear(note: Note): void {
    const { clients, cluster, process } = this.#server;
    switch (note.kind) {
      case "servers":
      case "primary_lost": {
        clients.predecessor?.send(note);
        const search = note.kind === "primary_lost" && { primary: undefined, isSearching: true };
        this.#adopted = cluster.carryOut({ ...adoptionOf(cluster.state, note.status), ...search });
        return;
      }
      case "act":
      case "drain":
      case "cancel":
        void this.#carryOut(note);
        return;
      case "release":
        this.#orders.get(note.id)?.abort();
        return;
      case "redefined":
      case "kept":
        clients.changed(note, "newer");
        return;
      case "reload":
        process.reload();
        return;
      case "stop":
        process.stop(note.mode);
        return;
      default:
        return;
    }
  }

  /** Starts reporting nodes that miss replicated writes, so that the new process detaches them. */
  reportLosses(): void {
    const { clients, cluster } = this.#server;
    const report = (state: ClusterState) => {
      const nodes = viewOf(state, true).quarantined.map(nodeId);
      if (replicates(state) && nodes.length > 0) clients.successor?.send({ kind: "lost", nodes });
    };
    report(cluster.state);
    cluster.subscribe(report);
  }

  /** The new process has died, so no operator could undo its commands. */
  releaseAll(): void {
    for (const order of this.#orders.values()) order.abort();
    this.#server.clients.resume(undefined);
  }

  async #carryOut({ id, ...order }: Order & { readonly id: number }): Promise<void> {
    const { clients } = this.#server;
    const hold = new AbortController();
    const answer = (isComplete: boolean) =>
      clients.successor?.send({ kind: "done", id, isComplete });
    this.#orders.set(id, hold);
    if (order.kind === "cancel") answer(await clients.own.cancel(keyOf(order)));
    else if (order.kind === "act") {
      const acted = clients.act(order.action, order.database, hold.signal);
      answer(
        await acted.then(
          () => true,
          () => false,
        ),
      );
    } else {
      const released = once(hold.signal, "abort");
      const { empty, release } = await clients.drain(order.nodes, order.timeoutMs);
      answer(empty);
      await released;
      // Clients must not return to a node that the new process has detached.
      await this.#adopted.finally(release);
    }
    this.#orders.delete(id);
  }
}
