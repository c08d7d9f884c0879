/** Keeps what a client sends while its database is paused. Running transactions may end. */

import { int32At } from "../../core/wire/bytes.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import type { Gate } from "../pool/gate.ts";
import type { Session } from "../session/session.ts";
import type { Conn } from "../transport/conn.ts";

/** The client's socket is read up to these limits, so that its end is noticed. */
const HELD_BYTES_MAX = 16 * 1024;
const HELD_CHUNKS_MAX = 16;
const TERMINATE_SIZE = 5;

interface PausedClient {
  readonly conn: Pick<Conn, "pause" | "resume">;
  readonly request: { readonly database: string; readonly replication: boolean };
  readonly session: Session;
  readonly leases: { readonly isAwaited: boolean } | undefined;
  /** Passes bytes on to the session. */
  readonly meter: { fromClient(chunk: Uint8Array): void };
}

export class HeldMessages {
  /** When the first of the held messages has come. */
  since = 0;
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

  /** Returns false when the caller must pass the bytes on. */
  takes(chunk: Uint8Array): boolean {
    if (this.isEmpty && this.#mayGoOn) return false;
    const { conn, session, meter } = this.#client;
    if (this.isEmpty) this.since = this.#clock();
    this.#chunks.push(new Uint8Array(chunk));
    const bytes = Buffer.concat(this.#chunks);
    if (endsWithTerminate(bytes) && !session.stream.hasPartialMessage) {
      const chunks = this.#chunks.splice(0);
      // A running request may begin a transaction, whose COMMIT is among the held messages.
      for (const each of session.busy ? chunks : [bytes.subarray(-TERMINATE_SIZE)])
        meter.fromClient(each);
    } else if (bytes.length >= HELD_BYTES_MAX || this.#chunks.length >= HELD_CHUNKS_MAX)
      conn.pause();
    return true;
  }

  get #mayGoOn(): boolean {
    const { session, request, leases } = this.#client;
    if (request.replication || !this.#gate.isPaused(request.database)) return true;
    return isUnfinished(session) || (!session.busy && leases?.isAwaited === true);
  }

  /**
   * The pause may be over, or a request in front of the held messages may have begun a transaction. While PAUSE `isWaiting`,
   * a segment that has only parsed may end too, as other clients may wait for its locks.
   */
  goOn(isWaiting = false): void {
    const { conn, session, meter } = this.#client;
    if (this.isEmpty || session.ended) return;
    if (!this.#mayGoOn && !(isWaiting && session.requests.segment?.isOpen)) return;
    conn.resume();
    for (const [index, chunk] of this.#chunks.splice(0).entries())
      if (index === 0 || !this.takes(chunk)) meter.fromClient(chunk);
  }
}

/** Whether whole messages lead up to a Terminate at the end. */
function endsWithTerminate(bytes: Uint8Array): boolean {
  const last = bytes.length - TERMINATE_SIZE;
  let at = 0;
  while (at < last) at += 1 + Math.max(4, int32At(bytes, at + 1));
  return at === last && bytes[at] === FRONTEND.Terminate && int32At(bytes, at + 1) === 4;
}

/** Whether only further messages of the client can end what it has begun on a server. */
export function isUnfinished(session: Session): boolean {
  const { expects, segment } = session.requests;
  if (session.inTransaction) return true;
  if (expects !== "nothing" && session.router.transaction.own !== "none") return true;
  if (expects === "data" || session.stream.isMidMessage) return true;
  // asyncpg sends no Sync behind the Parse of a statement that it only prepares.
  return segment?.isOpen === true && (segment.hasExecuted || session.busy);
}
