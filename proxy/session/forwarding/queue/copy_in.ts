/**
 * Tracks COPY … FROM STDIN: which node reads the client's data, and when (manual: "COPY Operations"). Data
 * messages are passed on before it is certain that a COPY reads them, since PostgreSQL ignores them
 * otherwise. Other messages must wait until it is certain.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { mayBeMultiStatement, mayReadCopyData } from "../../../protocol/effects.ts";
import { queryMessage } from "../../../protocol/messages.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import type { Outbound } from "./outbound.ts";
import type { Responses } from "./responses.ts";
import type { Segment } from "./segment.ts";

const emptyQuery = queryMessage("");

interface SessionDeps {
  readonly responses: Responses;
  readonly out: Outbound;

  readonly segment: Segment;
  waitDrained(): false;
}

export class CopyIn {
  readonly #session: SessionDeps;
  /** The node for the client's data; undefined when no COPY can be reading. */
  link: NodeLink | undefined;
  /** The pending response of the COPY statement. */
  #pending: PendingResponse | undefined;
  /** The query string has several statements, so another COPY may follow. */
  #isMultiStatement = false;
  #begun = 0;
  #ended = 0;
  /** Response to an empty query that tests whether COPY is still reading. */
  #probe: PendingResponse | undefined;

  constructor(session: SessionDeps) {
    this.#session = session;
  }

  /** Whether a COPY is reading, or an in-flight statement may start one. */
  get mayRead(): boolean {
    return this.link !== undefined;
  }

  /** Whether the server is in copy-in mode and the client has not ended it. */
  get reading(): boolean {
    return this.#begun > this.#ended;
  }

  /** Whether the COPY that has ended may have been the last one of the query string. */
  get mayBeDone(): boolean {
    return this.#isMultiStatement && !this.reading;
  }

  /** Expects data if the statement that was just sent may read some. */
  expect(pending: PendingResponse, analysis: StatementAnalysis): void {
    if (!mayReadCopyData(analysis)) return;
    this.link = pending.link;
    this.#pending = pending;
    this.#isMultiStatement = mayBeMultiStatement(analysis);
    this.#begun = 0;
    this.#ended = 0;
  }

  /** The server has sent CopyInResponse. Returns false when no statement was expected to read data. */
  onStarted(pending: PendingResponse): boolean {
    if (pending !== this.#pending) return false;
    this.#begun++;
    return true;
  }

  /** Forwards CopyData. PostgreSQL ignores it outside COPY. */
  forward(at: number, end: number): void {
    if (this.link !== undefined) this.#session.out.forward(this.link, at, end);
  }

  /** Forwards CopyDone, CopyFail or a message that COPY rejects. */
  end(at: number, end: number): void {
    this.forward(at, end);
    this.#ended++;
    if (!this.#isMultiStatement) this.link = undefined;
  }

  onComplete(pending: PendingResponse): void {
    if (pending !== this.#pending) return;
    this.#pending = undefined;
    this.link = undefined;
    this.#begun = 0;
  }

  // ---------------------------------------------------------------- unexpected messages

  get probing(): boolean {
    return this.#probe !== undefined;
  }

  /**
   * Handles a non-COPY message. It fails a running COPY, but must be routed normally if COPY has
   * already failed. The simple protocol skips nothing after an error, so an empty query probes
   * first whether COPY is still reading.
   */
  unexpectedInCopy(type: number, at: number, end: number): boolean {
    const { responses, out, segment } = this.#session;
    if (this.probing) return false;
    if (!this.reading) return this.#session.waitDrained();
    if (this.#pending?.kind === "Query") {
      const { link } = this.#pending;
      this.#probe = responses.expectInternal("Query", link);
      this.#probedType = type;
      out.send(link, emptyQuery);
      return false;
    }
    this.end(at, end);
    segment.discardUntilSync(); // the server ignores further messages of the extended protocol until Sync
    return true;
  }
  /** The type of the client's message, which the error must name. */
  #probedType = 0;

  /**
   * Returns true if COPY failed by reading the probe, which then gets no response. Rewrites `frame`
   * to name the client's message type.
   */
  consumedProbe(pending: PendingResponse, frame: Uint8Array): boolean {
    const probe = this.#probe;
    if (probe === undefined || pending !== this.#pending || !renameType(frame, this.#probedType)) {
      return false;
    }
    probe.isRead = "no";
    return true;
  }

  onDrained(): void {
    this.#probe = undefined;
  }
}

const PROTOCOL_VIOLATION = Buffer.from("\0C08P01\0");
/** Appears in the error message in every locale. */
const QUERY_TYPE = Buffer.from("0x51");

/**
 * Replaces the type in "unexpected message type 0x51 during COPY from stdin". Returns false for another
 * error.
 */
function renameType(frame: Uint8Array, type: number): boolean {
  const bytes = Buffer.from(frame.buffer, frame.byteOffset, frame.length);
  const at = bytes.indexOf(QUERY_TYPE);
  if (at < 0 || !bytes.includes(PROTOCOL_VIOLATION)) return false;
  bytes.write(`0x${type.toString(16).toUpperCase()}`, at, "latin1");
  return true;
}
