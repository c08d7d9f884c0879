/** Which connections of a pool a client may get, and which one it prefers. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { ClientState } from "../../../isolation/client_state.ts";
import type { Compatibility, ConnectionSetup } from "../../../isolation/connection_setup.ts";
import { isAssignable } from "../connections/connection_choice.ts";
import type { Pins } from "../connections/pins.ts";
import type { ClientAffinity, ServerConnection } from "../connections/server_connection.ts";

let acquireCount = 0;

export class Affinity implements ClientAffinity {
  readonly connectedAt = performance.now();
  readonly #client: ClientState;
  readonly #setup: ConnectionSetup;
  readonly #pins: Pins;
  /** That of the client's last connection, until another client acquires it. */
  #acquireId = 0;

  constructor(client: ClientState, setup: ConnectionSetup, pins: Pins) {
    this.#client = client;
    this.#setup = setup;
    this.#pins = pins;
  }

  get clientId(): number {
    return this.#client.id;
  }

  get preferredAcquireId(): number | undefined {
    return this.#setup.prefersLastConnection ? this.#acquireId : undefined;
  }

  get needsPreferred(): boolean {
    return this.#setup.needsLastConnection;
  }

  /** A session-mode client gets any connection, since each would need a new one otherwise. */
  compatibilityOf(server: ServerConnection): Compatibility {
    if (this.#client.mode === "session") return "compatible";
    if (this.#pins.excludes(server, this.clientId)) return "incompatible";
    return this.#setup.compatibilityOf(server.state);
  }

  /** Whether the next statement should run on the acquired connection. */
  mayStayOn(server: ServerConnection, now: number): boolean {
    const compatibility = this.compatibilityOf(server);
    if (!this.#setup.defersChoice) return compatibility !== "incompatible";
    // A block that started on any connection must not define a setting on one that others need without it.
    if (!isAssignable(compatibility, server, now)) return false;
    if (this.#setup.needsUndefinedSetting) server.neededAt = now;
    return true;
  }

  /** Whether the acquired connection lacks the choice or setup that this statement needs. */
  mustAcquireAgain(server: ServerConnection, analysis: StatementAnalysis): boolean {
    if (this.#setup.needsSequenceDiscard(server.state, analysis)) return true;
    return this.#setup.hasRun && this.compatibilityOf(server) === "incompatible";
  }

  /** Returns whether another client used the connection last. */
  onAcquire(server: ServerConnection): boolean {
    const isOtherClient = server.acquireId !== this.#acquireId;
    this.#acquireId = server.acquireId = ++acquireCount;
    return isOtherClient;
  }

  /** Treats the next connection as used by another client. */
  clear(): void {
    this.#acquireId = -1;
  }
}
