/** Forwards server socket events to the session. */

import type { NodeLink } from "../../protocol/pending_response.ts";
import type { Backend } from "../../server/backend.ts";
import type { Session } from "../../session/session.ts";
import type { Meter } from "../../stats/meter.ts";
import type { ConnHandler } from "../../transport/conn.ts";

interface ServerHandlerDeps {
  readonly session: Session;
  readonly meter: Meter<NodeLink>;
  readonly servers: { serverClosed(link: NodeLink, error: Error | undefined): void };
}

export class ServerHandler implements ConnHandler {
  readonly #session: Session;
  readonly #servers: ServerHandlerDeps["servers"];
  readonly #meter: Meter<NodeLink>;
  readonly #link: NodeLink;
  readonly #backend: Backend;

  constructor({ session, meter, servers }: ServerHandlerDeps, link: NodeLink, backend: Backend) {
    this.#session = session;
    this.#servers = servers;
    this.#meter = meter;
    this.#link = link;
    this.#backend = backend;
  }

  onData(chunk: Uint8Array): void {
    try {
      this.#meter.fromNode(this.#link, chunk);
    } catch (error) {
      this.#session.fail(error); // not a server failure
    }
  }

  onDrain(): void {
    this.#session.nodeDrained();
  }

  onClose(error: Error | undefined): void {
    this.#backend.markClosed();
    this.#servers.serverClosed(this.#link, error);
  }
}
