/**
 * COPY … FROM STDIN in native replication: the client's data go to all nodes that read them. When one node
 * fails, COPY is ended on all (manual: "COPY Operations").
 */
import { errorResponse } from "../../../core/wire/backend.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { syncMessage } from "../protocol/own_messages.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { Exchange } from "./exchange.ts";
import type { Asked, NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

const FAILED_ELSEWHERE = "COPY has failed on another node";
const copyFail = encodeFrontend({ kind: "CopyFail", reason: FAILED_ELSEWHERE });
const MISPLACED = "pgpool: a message that is no data";
const none: readonly never[] = [];

/** Whether the node rejected the COPY or failed during it. */
const readsNoData = ({ exchange }: Asked): boolean => !exchange.lost && !exchange.copying;

export class CopyToAll {
  readonly #host: ReplicaGroupHost;
  /** The nodes in copy-in mode, until the client or an error ends it. */
  #began: readonly Asked[] = none;
  /** Nodes that ignored the Sync after their COPY statement. */
  #unsynced: readonly Asked[] = none;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  /** Lets the client send its data to all nodes, once for each COPY in the query string. */
  *run(asked: readonly Asked[], { protocol }: NodeRequest): Script {
    while (asked.some(({ exchange }) => exchange.copying)) {
      const began = asked.filter(({ exchange }) => exchange.copying);
      const main = asked.find(({ exchange }) => !exchange.lost);
      if (main === undefined) break;
      this.#began = began;
      if (protocol === "extended") this.#unsynced = began;
      const refusing = asked.find(readsNoData);
      if (refusing === undefined) this.#tellCopy(main.exchange);
      else this.#failLike(refusing.exchange);
      while (this.#began.length > 0) {
        const failed = began.find(readsNoData);
        if (failed !== undefined) this.#failLike(failed.exchange);
        else yield "client";
      }
      this.#sync();
      yield "answers";
    }
  }

  /** Also forwards the result of the statement before the COPY. */
  #tellCopy(exchange: Exchange): void {
    const { outcome, copyResponse } = exchange;
    if (outcome !== undefined) this.#host.toClient(outcome);
    if (copyResponse !== undefined) this.#host.toClient(copyResponse);
    exchange.outcome = undefined;
    exchange.heard++;
  }

  /**
   * Aborts COPY on the other nodes and replaces their errors with this node's, which has the cause.
   */
  #failLike({ error: cause }: Exchange): void {
    for (const { exchange } of this.#began) {
      const { instead } = exchange;
      exchange.instead = (error) =>
        fieldOf(error, "M")?.includes(FAILED_ELSEWHERE) ? cause : instead?.(error);
    }
    this.end(copyFail);
  }

  #sync(): void {
    for (const { replica } of this.#unsynced) replica.add(syncMessage);
    this.#unsynced = none;
  }

  // ---------------------------------------------------------------- client messages

  pass(data: Uint8Array): void {
    for (const { replica, exchange } of this.#began) if (exchange.copying) replica.add(data);
  }

  /** Ends COPY on all nodes with this CopyDone or CopyFail. */
  end(message: Uint8Array): void {
    this.pass(message);
    for (const { exchange } of this.#began) if (exchange.copying) exchange.state = "sent";
    this.#began = none;
  }

  /**
   * Handles a non-COPY message during copy-in. A running COPY would consume it and fail; after a
   * failed COPY it is handled normally. CopyFail distinguishes the cases, since a server ignores it
   * outside COPY.
   */
  misplaced(type: number): void {
    let isRead = false;
    for (const { exchange } of this.#began) {
      exchange.instead = (error) => {
        if (!(fieldOf(error, "M") ?? "").includes(MISPLACED)) return undefined;
        if (!isRead) this.#host.client.stream.dropStalled();
        isRead = true;
        const code = type.toString(16).toUpperCase();
        const message = `unexpected message type 0x${code} during COPY from stdin`;
        return errorResponse({ severity: "ERROR", code: "08P01", message });
      };
    }
    this.end(encodeFrontend({ kind: "CopyFail", reason: MISPLACED }));
  }
}
