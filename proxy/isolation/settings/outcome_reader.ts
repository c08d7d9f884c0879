/**
 * Scans responses to determine whether their statements committed or rolled back. Reads only a
 * prefix of each message.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { int32 } from "../../protocol/server_frames.ts";

/** `unknown`: a statement has failed, or only some of them may have been rolled back. */
export type Outcome = "committed" | "rolled_back" | "unknown";

const HEADER_SIZE = 5;
/** The header, and enough of a command tag to tell ROLLBACK from ROLLBACK PREPARED. */
const PREFIX_SIZE = HEADER_SIZE + "ROLLBACK ".length;

/** The tags of frequent statements that never commit. CALL, VACUUM, DISCARD ALL and others may. */
const neverCommits =
  /^(?:SET|RESET|SHOW|SELECT|INSERT|UPDATE|DELETE|MERGE|COPY|FETCH|BEGIN|START|SAVEPOINT|RELEASE)\b/;

export interface RowObserver {
  /** Receives the first column as a Boolean, in text or binary format. */
  onRow(value: "null" | "true" | "other"): void;
  /** `isComplete` is false if the portal is suspended. */
  onResultEnd(isComplete: boolean): void;
}

/** The offset of the first column's length in a DataRow. */
const COLUMN_AT = HEADER_SIZE + 2;
const TEXT_TRUE = 0x74;

export class OutcomeReader {
  observer: RowObserver | undefined;
  /** Whether the server has sent a warning or another notice. */
  hasNotice = false;
  #outcome: Outcome = "committed";
  #mayHaveCommitted = false;
  #isIdle = false;
  /** The start of the current message. */
  readonly #prefix = new Uint8Array(PREFIX_SIZE);
  /** Bytes received of the current message. */
  #received = 0;

  /** Unknown until ReadyForQuery reports idle. */
  get outcome(): Outcome {
    return this.#isIdle && this.#received === 0 ? this.#outcome : "unknown";
  }

  /** The first chunk must begin with a message. */
  read(chunk: Uint8Array): void {
    const prefix = this.#prefix;
    for (let at = 0; at < chunk.length && this.#outcome !== "unknown";) {
      if (this.#received < PREFIX_SIZE) prefix[this.#received++] = chunk[at++] as number;
      else {
        const skipped = Math.min(chunk.length - at, 1 + int32(prefix, 1) - this.#received);
        at += skipped;
        this.#received += skipped;
      }
      if (this.#received < HEADER_SIZE || this.#received <= int32(prefix, 1)) continue;
      this.#onMessage();
      this.#received = 0;
    }
  }

  #onMessage(): void {
    const prefix = this.#prefix;
    const type = prefix[0];
    this.#isIdle = type === BACKEND.ReadyForQuery && prefix[HEADER_SIZE] === IDLE;
    if (this.#isIdle) this.#mayHaveCommitted = true;
    else if (type === BACKEND.ErrorResponse) this.#outcome = "unknown";
    else if (type === BACKEND.NoticeResponse) this.hasNotice = true;
    else if (type === BACKEND.PortalSuspended) this.#onCommandTag("SELECT", false);
    else if (type === BACKEND.CommandComplete) this.#onCommandTag(this.#tag(), true);
    else if (type === BACKEND.DataRow) this.observer?.onRow(this.#firstColumn());
  }

  #firstColumn(): "null" | "true" | "other" {
    const [length, first] = [int32(this.#prefix, COLUMN_AT), this.#prefix[COLUMN_AT + 4]];
    if (length < 0) return "null";
    return length === 1 && (first === TEXT_TRUE || first === 1) ? "true" : "other";
  }

  #tag(): string {
    let tag = "";
    for (let at = HEADER_SIZE; this.#prefix[at]; at++)
      tag += String.fromCharCode(this.#prefix[at] as number);
    return tag;
  }

  /** ROLLBACK TO has the tag of ROLLBACK, but another statement follows it before the transaction is over. */
  #onCommandTag(tag: string, isComplete: boolean): void {
    if (tag.startsWith("SELECT")) this.observer?.onResultEnd(isComplete);
    if (tag === "ROLLBACK") this.#outcome = this.#mayHaveCommitted ? "unknown" : "rolled_back";
    else if (this.#outcome === "rolled_back") this.#outcome = "unknown";
    else if (!neverCommits.test(tag)) this.#mayHaveCommitted = true;
  }
}
