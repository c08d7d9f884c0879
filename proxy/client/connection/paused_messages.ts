/** Buffers a client's messages while its database is paused or moved. Open transactions may finish. */

import type { PoolMode } from "../../../core/config/pool_modes.ts";
import { int32At } from "../../../core/wire/bytes.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { Gate } from "../../pool/gate.ts";
import type { Session } from "../../session/session.ts";
import type { Conn } from "../../transport/conn.ts";

/** Keep reading up to these limits, to detect a disconnect. */
const BUFFERED_BYTES_MAX = 16 * 1024;
const BUFFERED_CHUNKS_MAX = 16;
const TERMINATE_SIZE = 5;

export interface PausedClient {
  readonly conn: Pick<Conn, "pause" | "resume">;
  readonly request: { readonly pool: { readonly name: string }; readonly replication: boolean };
  readonly session: Session;
  readonly leases: { readonly blocksStatements: boolean; readonly mode: PoolMode } | undefined;
  /** Passes bytes on to the session. */
  readonly meter: { fromClient(chunk: Uint8Array): void };
}

export class PausedMessages {
  /** Arrival time of the first buffered message. */
  since = 0;
  /** Set while the client must move to another server. Returns whether to buffer new requests. */
  awaitsMove: (() => boolean) | undefined;
  readonly #client: PausedClient;
  readonly #gate: Gate;
  readonly #clock: () => number;
  readonly #chunks: Uint8Array[] = [];

  constructor(client: PausedClient, gate: Gate, clock: () => number) {
    this.#client = client;
    this.#gate = gate;
    this.#clock = clock;
  }

  get isEmpty(): boolean {
    return this.#chunks.length === 0;
  }

  /** Empties the buffer, for the client's session on another server. */
  take(): readonly Uint8Array[] {
    return this.#chunks.splice(0);
  }

  cancelMove(): void {
    this.awaitsMove = undefined;
    this.resume();
  }

  /** Returns false if the caller must forward the chunk. */
  tryBuffer(chunk: Uint8Array): boolean {
    if (this.isEmpty && this.#mayResume) return false;
    const { conn, session, meter } = this.#client;
    if (this.isEmpty) {
      this.since = this.#clock();
      session.idleTimers.onPaused();
    }
    this.#chunks.push(new Uint8Array(chunk));
    const bytes = Buffer.concat(this.#chunks);
    if (endsWithTerminate(bytes) && !session.stream.hasPartialMessage) {
      const chunks = this.#chunks.splice(0);
      // A running request may start a transaction whose COMMIT is buffered.
      for (const each of session.busy ? chunks : [bytes.subarray(-TERMINATE_SIZE)])
        meter.fromClient(each);
    } else if (bytes.length >= BUFFERED_BYTES_MAX || this.#chunks.length >= BUFFERED_CHUNKS_MAX)
      conn.pause();
    return true;
  }

  get #mayResume(): boolean {
    const { session, request, leases } = this.#client;
    if (this.awaitsMove?.()) return isUnfinished(session);
    if (request.replication || !this.#gate.isPaused(request.pool.name)) return true;
    if (this.#gate.exemptsSessions && (leases?.mode ?? "session") === "session") return true;
    return isUnfinished(session) || (!session.busy && leases?.blocksStatements === true);
  }

  /**
   * Forwards the buffer if the pause has ended or an earlier request opened a transaction. While
   * PAUSE `isWaiting`, a Parse-only segment may finish too, since its locks may block other
   * clients.
   */
  resume(isWaiting = false): void {
    const { conn, session, meter } = this.#client;
    if (this.isEmpty || session.ended) return;
    if (!this.#mayResume && !(isWaiting && hasOpenSegment(session))) return;
    conn.resume();
    for (const [index, chunk] of this.#chunks.splice(0).entries())
      if (index === 0 || !this.tryBuffer(chunk)) meter.fromClient(chunk);
  }
}

/** Whether the bytes are complete messages ending in Terminate. */
function endsWithTerminate(bytes: Uint8Array): boolean {
  const last = bytes.length - TERMINATE_SIZE;
  let at = 0;
  while (at < last) at += 1 + Math.max(4, int32At(bytes, at + 1));
  return at === last && bytes[at] === FRONTEND.Terminate && int32At(bytes, at + 1) === 4;
}

/**
 * Whether work on a server needs more client messages to finish. With `mayMoveBlock`, a transaction
 * block that no server has does not count.
 */
export function isUnfinished(session: Session, mayMoveBlock = false): boolean {
  session.requests.catchUp();
  const {
    messages: { expects },
    segmentState,
  } = session.requests;
  const { isBlockParked, hasOfflineBlock } = session.requests;
  if (session.inTransaction && !isBlockParked && !(mayMoveBlock && hasOfflineBlock)) return true;
  if (expects !== "nothing" && session.router.transaction.internalState !== "none") return true;
  const { isMidMessage, isOverBudget } = session.stream;
  if (expects === "data" || isMidMessage || isOverBudget) return true;
  // asyncpg sends no Sync after Parse when it only prepares a statement.
  return segmentState === "executed" || (segmentState === "open" && session.busy);
}

function hasOpenSegment({ requests }: Session): boolean {
  requests.catchUp();
  return requests.segmentState !== "closed";
}
