/** Resets the server connections of a client that has left, so that they are fit for the next one. */
import type { NodeId } from "../../core/base/state.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import type { Backend } from "../backend/backend.ts";
import type { ResetQueries } from "../backend/reset_queries.ts";
import { IDLE, type NodeLink } from "../session/protocol/due_response.ts";
import { isUsualAnswer } from "../session/protocol/usual_answer.ts";
import type { ConnHandler } from "../transport/conn.ts";
import type { BackendSet } from "./pool.ts";

/**
 * Sends all reset queries together, and receives the answers. `onDone` is called once, with false when a query
 * has failed, the server has left, or the caller has given up: then the connection must be closed.
 */
export class Reset implements ConnHandler {
  readonly #backend: Backend;
  readonly #queries: ResetQueries;
  readonly #onDone: (isClean: boolean) => void;
  /** The number of queries without an answer; 0 when the reset is over. */
  #left: number;
  /** Is created when the answer is not the usual one, or has not come in one piece. */
  #decoder: FrameDecoder | undefined;

  constructor(backend: Backend, queries: ResetQueries, onDone: (isClean: boolean) => void) {
    this.#backend = backend;
    this.#queries = queries;
    this.#onDone = onDone;
    this.#left = queries.texts.length;
  }

  begin(): void {
    const { conn, closed } = this.#backend;
    if (this.#left === 0) {
      this.#onDone(true);
      return;
    }
    if (closed) {
      this.#end(false);
      return;
    }
    conn.handler = this;
    conn.resume(); // a client that read slowly may have left it paused
    conn.send(this.#queries.messages);
  }

  /** The server takes too long. */
  giveUp(): void {
    this.#end(false);
  }

  onData(chunk: Uint8Array): void {
    if (this.#left === 1 && this.#decoder === undefined && isUsualAnswer(chunk)) {
      this.#end(true);
      return;
    }
    this.#decoder ??= new FrameDecoder({ bodySizeMax: backendBodySizeMax });
    try {
      for (const frame of this.#decoder.push(chunk)) {
        this.#read(frame);
        if (this.#left === 0) return;
      }
    } catch {
      this.#end(false); // these are no messages of PostgreSQL
    }
  }

  #read(frame: Frame): void {
    if (frame.type === BACKEND.ErrorResponse) this.#end(false);
    else if (frame.type === BACKEND.ParameterStatus) this.#backend.rememberParameter(frame.raw);
    else if (frame.type === BACKEND.ReadyForQuery) {
      if (this.#left === 1) this.#end(frame.body[0] === IDLE);
      else this.#left--;
    }
  }

  onDrain(): void {}

  onClose(): void {
    this.#backend.onClose();
    this.#end(false);
  }

  #end(isClean: boolean): void {
    if (this.#left === 0) return;
    this.#left = 0;
    this.#backend.conn.handler = this.#backend;
    this.#onDone(isClean);
  }
}

const RESET_TIMEOUT_MS = 10_000;

/**
 * The connections that a session has used, and that must be reset. Undefined when no other client may have
 * the set.
 */
export function usedIn(
  { openedAs, backends }: BackendSet,
  links: readonly (NodeLink | undefined)[],
): readonly Backend[] | undefined {
  if (openedAs === undefined) return undefined;
  const used: Backend[] = [];
  for (const backend of backends) {
    if (backend === undefined) continue;
    const link = links[backend.node];
    if (link === undefined || backend.closed) return undefined;
    if (link.touched) used.push(backend);
  }
  return used;
}

export class SessionReset {
  readonly #resets: readonly Reset[];
  readonly #until: number;

  /** `onDone` is called once, maybe at once, with false when a connection could not be reset. */
  constructor(
    used: readonly Backend[],
    queriesFor: (node: NodeId) => ResetQueries,
    now: number,
    onDone: (isClean: boolean) => void,
  ) {
    this.#until = now + RESET_TIMEOUT_MS;
    let left = used.length;
    let isClean = true;
    this.#resets = used.map(
      (backend) =>
        new Reset(backend, queriesFor(backend.node), (wasReset) => {
          isClean &&= wasReset;
          if (--left === 0) onDone(isClean);
        }),
    );
    for (const reset of this.#resets) reset.begin();
    if (used.length === 0) onDone(true);
  }

  /** Is called once a second. */
  tick(now: number): void {
    if (now >= this.#until) for (const reset of this.#resets) reset.giveUp();
  }
}
