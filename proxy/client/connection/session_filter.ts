/** The base of a filter that stands between a client's socket and its session. */
import type { ByteSink, NodeLink } from "../../session/protocol/pending_response.ts";
import type { Session } from "../../session/session.ts";

export interface FilteredClient {
  readonly conn: ByteSink;
  readonly session: Session;
}

export abstract class SessionFilter<Client extends FilteredClient> implements ByteSink {
  protected readonly client: Client;

  constructor(client: Client) {
    this.client = client;
  }

  /** Receives the session's responses. Returns false for backpressure. */
  abstract send(bytes: Uint8Array): boolean;

  get stream(): Session["stream"] {
    return this.client.session.stream;
  }

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    this.client.session.fromNode(link, chunk);
  }

  get reportsHangup(): boolean {
    return this.client.conn.reportsHangup === true;
  }

  pause(): void {
    this.client.conn.pause();
  }

  resume(): void {
    this.client.conn.resume();
  }

  pauseClient(isPaused: boolean): void {
    if (isPaused) this.pause();
    else this.resume();
  }

  guard(task: () => void): void {
    const { session } = this.client;
    if (!session.ended) session.guard(task);
  }
}
