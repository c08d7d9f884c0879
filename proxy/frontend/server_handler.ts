/** Forwards server socket events to the session. */
import type { Backend } from "../backend/backend.ts";
import type { NodeLink } from "../session/protocol/pending_response.ts";
import type { Session } from "../session/session.ts";
import type { Meter } from "../stats/meter.ts";
import type { ConnHandler } from "../transport/conn.ts";

interface ServedClient {
  readonly session: Session;
  readonly meter: Meter<NodeLink>;
  serverClosed(link: NodeLink, error: Error | undefined): void;
}

export class ServerHandler implements ConnHandler {
  readonly #client: ServedClient;
  readonly #meter: Meter<NodeLink>;
  readonly #link: NodeLink;
  readonly #backend: Backend;

  constructor(client: ServedClient, link: NodeLink, backend: Backend) {
    this.#client = client;
    this.#meter = client.meter;
    this.#link = link;
    this.#backend = backend;
  }

  onData(chunk: Uint8Array): void {
    try {
      this.#meter.fromNode(this.#link, chunk);
    } catch (error) {
      this.#client.session.fail(error); // not a server failure
    }
  }

  onDrain(): void {
    this.#client.session.nodeDrained();
  }

  onClose(error: Error | undefined): void {
    this.#backend.markClosed();
    this.#client.serverClosed(this.#link, error);
  }
}
