/**
 * COPY … FROM STDIN in native replication: the client's data go to all nodes that read them. When one node
 * fails, COPY is ended on all (manual: "COPY Operations").
 */
import { errorResponse } from "../../../core/wire/backend.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { syncMessage } from "../../protocol/internal_messages.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import type { Exchange } from "./exchange.ts";
import type { NodeExchange, NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

const FAILED_ELSEWHERE = "COPY has failed on another node";
const copyFail = encodeFrontend({ kind: "CopyFail", reason: FAILED_ELSEWHERE });
const MISPLACED = "pgpool: unexpected message during COPY";
const none: readonly never[] = [];

/** Whether the node rejected the COPY or failed during it. */
const isNotCopying = ({ exchange }: NodeExchange): boolean => !exchange.lost && !exchange.copying;

export class CopyToAll {
  readonly #host: ReplicaGroupHost;
  /** The nodes in copy-in mode, until the client or an error ends it. */
  #copying: readonly NodeExchange[] = none;
  /** Nodes that ignored the Sync after their COPY statement. */
  #unsynced: readonly NodeExchange[] = none;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  /** Lets the client send its data to all nodes, once for each COPY in the query string. */
  *run(exchanges: readonly NodeExchange[], { protocol }: NodeRequest): Script {
    while (exchanges.some(({ exchange }) => exchange.copying)) {
      const started = exchanges.filter(({ exchange }) => exchange.copying);
      const main = exchanges.find(({ exchange }) => !exchange.lost);
      if (main === undefined) break;
      this.#copying = started;
      if (protocol === "extended") this.#unsynced = started;
      const rejecting = exchanges.find(isNotCopying);
      if (rejecting === undefined) this.#sendCopyInResponse(main.exchange);
      else this.#abortWith(rejecting.exchange);
      while (this.#copying.length > 0) {
        const failed = started.find(isNotCopying);
        if (failed !== undefined) this.#abortWith(failed.exchange);
        else yield "client";
      }
      this.#sync();
      yield "responses";
    }
  }

  /** Also forwards the result of the statement before the COPY. */
  #sendCopyInResponse(exchange: Exchange): void {
    const { completion, copyResponse } = exchange;
    if (completion !== undefined) this.#host.toClient(completion);
    if (copyResponse !== undefined) this.#host.toClient(copyResponse);
    exchange.completion = undefined;
    exchange.forwarded++;
  }

  /**
   * Aborts COPY on the other nodes and replaces their errors with this node's, which has the cause.
   */
  #abortWith({ error: cause }: Exchange): void {
    for (const { exchange } of this.#copying) {
      const { mapError } = exchange;
      exchange.mapError = (error) =>
        fieldOf(error, "M")?.includes(FAILED_ELSEWHERE) ? cause : mapError?.(error);
    }
    this.end(copyFail);
  }

  #sync(): void {
    for (const { replica } of this.#unsynced) replica.add(syncMessage);
    this.#unsynced = none;
  }

  // ---------------------------------------------------------------- client messages

  forward(data: Uint8Array): void {
    for (const { replica, exchange } of this.#copying) if (exchange.copying) replica.add(data);
  }

  /** Ends COPY on all nodes with this CopyDone or CopyFail. */
  end(message: Uint8Array): void {
    this.forward(message);
    for (const { exchange } of this.#copying) if (exchange.copying) exchange.state = "sent";
    this.#copying = none;
  }

  /**
   * Handles a non-COPY message during copy-in. A running COPY would consume it and fail; after a
   * failed COPY it is handled normally. CopyFail distinguishes the cases, since a server ignores it
   * outside COPY.
   */
  misplaced(type: number): void {
    let isRead = false;
    for (const { exchange } of this.#copying) {
      exchange.mapError = (error) => {
        if (!(fieldOf(error, "M") ?? "").includes(MISPLACED)) return undefined;
        if (!isRead) this.#host.client.stream.dropWaiting();
        isRead = true;
        const code = type.toString(16).toUpperCase();
        const message = `unexpected message type 0x${code} during COPY from stdin`;
        return errorResponse({ severity: "ERROR", code: "08P01", message });
      };
    }
    this.end(encodeFrontend({ kind: "CopyFail", reason: MISPLACED }));
  }
}
