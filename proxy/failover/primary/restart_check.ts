/** Holds back new client connections to a restarted primary until it is accepted. */

import type { NodeId } from "../../../core/base/state.ts";
import { reasonOf } from "../../server/connection.ts";

export type RestartCheckPorts = {
  /** The server ID under which the primary was accepted. Undefined if the node needs no check. */
  readonly acceptedId: (node: NodeId) => string | undefined;
  /** Resolves to why the server may lack commits. Rejects if it cannot be checked. */
  readonly check: (node: NodeId) => Promise<string | undefined>;
};

export class RestartCheck {
  readonly #ports: RestartCheckPorts;
  /** All clients reconnect at once after a restart, so they share one check. */
  readonly #pending = new Map<string, Promise<string | undefined>>();

  constructor(ports: RestartCheckPorts) {
    this.#ports = ports;
  }

  /** See `EngineControl.checkPrimary`. */
  async refusalOf(node: NodeId, serverId: string | undefined): Promise<string | undefined> {
    const { acceptedId, check } = this.#ports;
    const accepted = acceptedId(node);
    if (accepted === undefined || accepted === serverId) return undefined;
    const key = `${node} ${serverId}`;
    const pending =
      this.#pending.get(key) ??
      check(node)
        // Without a server ID nothing indicates a restart.
        .catch((error: unknown) => serverId && `it could not be checked: ${reasonOf(error)}`)
        .finally(() => this.#pending.delete(key));
    this.#pending.set(key, pending);
    return await pending;
  }
}
