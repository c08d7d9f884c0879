/**
 * Tracks COPY … FROM STDIN: which nodes read the client's data, and when (manual: "COPY Operations"). Data
 * messages are passed on before it is certain that a COPY reads them, since PostgreSQL ignores them
 * otherwise. Other messages must wait until it is certain.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { type DueResponse, type NodeLink, noLinks } from "../protocol/due_response.ts";
import { mayHoldSeveral, mayReadCopyData } from "../protocol/effects.ts";
import { queryMessage } from "../protocol/messages.ts";
import type { SessionNodes } from "./nodes.ts";
import type { Outbound } from "./outbound.ts";
import type { Replies } from "./replies.ts";
import type { Segment } from "./segment.ts";

const emptyQuery = queryMessage("");

interface Session {
  readonly replies: Replies;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly segment: Segment;
  waitDrained(): false;
}

export class CopyIn {
  readonly #session: Session;
  /** The nodes for the client's data; empty when no COPY can be reading. */
  links: readonly NodeLink[] = noLinks;
  /** The expected answer of the COPY statement. */
  #due: DueResponse | undefined;
  /** The query string has several statements, so another COPY may follow. */
  #several = false;
  #begun = 0;
  #ended = 0;
  /** The answer to a message without effect that was sent to find out whether COPY still reads. */
  #probe: DueResponse | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /** Whether a COPY is reading, or a statement under way may begin one. */
  get mayRead(): boolean {
    return this.links.length > 0;
  }

  /** Whether the server reads data and the client has not ended them. */
  get reading(): boolean {
    return this.#begun > this.#ended;
  }

  /** Whether the COPY that has ended may have been the last one of the query string. */
  get mayBeOver(): boolean {
    return this.#several && !this.reading;
  }

  /** Expects data for `links` if the statement that was just sent may read some. */
  expect(due: DueResponse, facts: StatementFacts, links: readonly NodeLink[]): void {
    if (!mayReadCopyData(facts)) return;
    this.links = links;
    this.#due = due;
    this.#several = mayHoldSeveral(facts);
    this.#begun = 0;
    this.#ended = 0;
  }

  /** The server has sent CopyInResponse. Returns false when no statement was expected to read data. */
  began(due: DueResponse): boolean {
    if (due !== this.#due) return false;
    this.#begun++;
    return true;
  }

  /** Passes on data of the client. PostgreSQL ignores them outside of COPY. */
  pass(at: number, end: number): void {
    if (this.mayRead) this.#session.out.passAll(this.links, at, end);
  }

  /** Passes on CopyDone, CopyFail or a message that COPY refuses. */
  end(at: number, end: number): void {
    this.pass(at, end);
    this.#ended++;
    if (!this.#several) this.links = noLinks;
  }

  /** The statement was answered. */
  settled(due: DueResponse): void {
    if (due !== this.#due) return;
    this.#due = undefined;
    this.links = noLinks;
    this.#begun = 0;
  }

  // ---------------------------------------------------------------- a message out of place

  get probing(): boolean {
    return this.#probe !== undefined;
  }

  /**
   * Handles a message other than data. If COPY reads it, COPY fails. If COPY has failed before, the message is
   * an ordinary one, and must be routed. In the simple protocol the server skips nothing after an error, so a
   * message without effect is sent first, which shows whether COPY still reads.
   */
  misplaced(type: number, at: number, end: number): boolean {
    const { replies, out, nodes, segment } = this.#session;
    if (this.probing) return false;
    if (!this.reading) return this.#session.waitDrained();
    if (this.#due?.kind === "Query") {
      this.#probe = replies.expect("Query", nodes.mainOf(this.links), this.links, undefined);
      this.#probe.shows = "nothing";
      this.#probedType = type;
      for (const link of this.links) out.send(link, emptyQuery);
      return false;
    }
    this.end(at, end);
    segment.discarding = true; // the server ignores further messages of the extended protocol until Sync
    return true;
  }
  /** The type of the client's message, which the error must name. */
  #probedType = 0;

  /**
   * Returns true when the statement has failed because COPY has read the probe. Nothing more will come for
   * the probe then. The ErrorResponse `frame` is changed to name the type of the client's message.
   */
  probeRead(due: DueResponse, frame: Uint8Array): boolean {
    const probe = this.#probe;
    if (probe === undefined || due !== this.#due || !renameType(frame, this.#probedType)) {
      return false;
    }
    probe.isRead = "no";
    return true;
  }

  /** All answers have come. */
  drained(): void {
    this.#probe = undefined;
  }
}

const PROTOCOL_VIOLATION = Buffer.from("\0C08P01\0");
/** The message has this type in every language. */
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
