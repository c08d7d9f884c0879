/** `pgpool upgrade` in the old process: executes the commands that the new process forwards. */

import { once } from "node:events";
import type { ProcessControl } from "../../../core/base/ports.ts";
import { type ClusterState, nodeId, replicates } from "../../../core/base/state.ts";
import type { StatementBlock } from "../../../core/reports/console/statement_blocks.ts";
import type { ControlPlane } from "../../../proxy/failover/control_plane.ts";
import { syncRequestOf, viewOf } from "../../../watchdog/election/requests.ts";
import type { AllClients } from "./all_clients.ts";
import { cancelKeyOf, type UpgradeCommand, type UpgradeMessage } from "./handover.ts";

export type CommandTarget = {
  readonly clients: AllClients;
  readonly blocks: {
    readonly all: readonly StatementBlock[];
    replace(blocks: readonly StatementBlock[]): Promise<void>;
  };
  readonly cluster: Pick<ControlPlane, "state" | "execute" | "subscribe" | "isFailingOver">;
  readonly process: Pick<ProcessControl, "stop" | "reload">;
};

export class SuccessorCommands {
  readonly #server: CommandTarget;
  /** Commands still in effect, by id. */
  readonly #active = new Map<number, AbortController>();
  /** Resolves when the latest backend status is applied. */
  #adopted: Promise<unknown> = Promise.resolve();

  constructor(server: CommandTarget) {
    this.#server = server;
  }

  onMessage(message: UpgradeMessage): void {
    const { clients, cluster, process } = this.#server;
    switch (message.kind) {
      case "servers":
      case "primary_lost": {
        clients.predecessor?.send(message);
        const search = message.kind === "primary_lost" && { primary: undefined, isSearching: true };
        this.#adopted = cluster.execute({
          ...syncRequestOf(cluster.state, message.status),
          ...search,
        });
        return;
      }
      case "act":
      case "drain":
      case "cancel":
      case "blocks":
        void this.#execute(message);
        return;
      case "release":
        this.#active.get(message.id)?.abort();
        return;
      case "redefined":
      case "kept":
        clients.propagate(message, "newer");
        return;
      case "reload":
        void process.reload();
        return;
      case "stop":
        process.stop(message.mode);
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
    for (const command of this.#active.values()) command.abort();
    this.#server.clients.resume(undefined);
  }

  async #execute({ id, ...command }: UpgradeCommand & { readonly id: number }): Promise<void> {
    const { clients } = this.#server;
    const controller = new AbortController();
    const respond = (isComplete: boolean) =>
      clients.successor?.send({ kind: "done", id, isComplete });
    this.#active.set(id, controller);
    if (command.kind === "cancel") respond(await clients.local.cancel(cancelKeyOf(command)));
    else if (command.kind === "blocks") {
      await this.#server.blocks.replace(command.blocks);
      respond(true);
    } else if (command.kind === "act") {
      const acted = clients.act(command.action, command.database, controller.signal);
      respond(
        await acted.then(
          () => true,
          () => false,
        ),
      );
    } else {
      const released = once(controller.signal, "abort");
      const { empty, release } = await clients.drain(command.nodes, command.timeoutMs);
      respond(empty);
      await released;
      // Clients must not return to a node that the new process has detached.
      await this.#adopted.finally(release);
    }
    this.#active.delete(id);
  }
}
