/** Resets server connections for reuse after a client disconnects. */
import { BACKEND } from "../../../core/wire/codes.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../../core/wire/frame.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { isSuccessResponse } from "../../protocol/success_response.ts";
import type { Backend } from "../../server/backend.ts";
import type { ResetQueries } from "../../server/reset_queries.ts";
import type { ConnHandler } from "../../transport/conn.ts";

/**
 * Pipelines the reset queries. Calls `onDone` once: with false on error, disconnect or abort, after
 * which the connection must be closed.
 */
export class Reset implements ConnHandler {
  readonly #backend: Backend;
  readonly #queries: ResetQueries;
  readonly #onDone: (isClean: boolean) => void;
  /** Pending responses; 0 when finished. */
  #pending: number;
  /** Created only for an unexpected or fragmented response. */
  #decoder: FrameDecoder | undefined;

  constructor(backend: Backend, queries: ResetQueries, onDone: (isClean: boolean) => void) {
    this.#backend = backend;
    this.#queries = queries;
    this.#onDone = onDone;
    this.#pending = queries.statements.length;
  }

  begin(): void {
    const { conn, closed } = this.#backend;
    if (this.#pending === 0) {
      this.#onDone(true);
      return;
    }
    if (closed) {
      this.#end(false);
      return;
    }
    conn.handler = this;
    conn.resume(); // backpressure from a slow client may have paused it
    conn.send(this.#queries.messages);
  }

  /** Called on timeout. */
  abort(): void {
    this.#end(false);
  }

  onData(chunk: Uint8Array): void {
    if (this.#pending === 1 && this.#decoder === undefined && isSuccessResponse(chunk)) {
      this.#end(true);
      return;
    }
    this.#decoder ??= new FrameDecoder({ bodySizeMax: backendBodySizeMax });
    try {
      for (const frame of this.#decoder.push(chunk)) {
        this.#read(frame);
        if (this.#pending === 0) return;
      }
    } catch {
      this.#end(false); // protocol violation
    }
  }

  #read(frame: Frame): void {
    if (frame.type === BACKEND.ErrorResponse) this.#end(false);
    else if (frame.type === BACKEND.ParameterStatus) this.#backend.recordParameter(frame.raw);
    else if (frame.type === BACKEND.ReadyForQuery) {
      if (this.#pending === 1) this.#end(frame.body[0] === IDLE);
      else this.#pending--;
    }
  }

  onDrain(): void {}

  onClose(): void {
    this.#backend.onClose();
    this.#end(false);
  }

  #end(isClean: boolean): void {
    if (this.#pending === 0) return;
    this.#pending = 0;
    this.#backend.conn.handler = this.#backend;
    this.#onDone(isClean);
  }
}
