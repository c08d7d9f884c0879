/**
 * Scans responses to determine whether their statements committed or rolled back. Reads only a
 * prefix of each message.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { IDLE } from "../../session/protocol/pending_response.ts";
import { int32 } from "../../session/protocol/server_frames.ts";

/** `unknown`: a statement has failed, or only some of them may have been rolled back. */
export type Outcome = "committed" | "rolled_back" | "unknown";

const HEADER_SIZE = 5;
/** The header, and enough of a command tag to tell ROLLBACK from ROLLBACK PREPARED. */
const PREFIX_SIZE = HEADER_SIZE + "ROLLBACK ".length;

/** The tags of frequent statements that never commit. CALL, VACUUM, DISCARD ALL and others may. */
const neverCommits =
  /^(?:SET|RESET|SHOW|SELECT|INSERT|UPDATE|DELETE|MERGE|COPY|FETCH|BEGIN|START|SAVEPOINT|RELEASE)\b/;

export class OutcomeReader {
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
    for (let at = 0; at < chunk.length && this.#outcome !== "unknown"; ) {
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
    else if (type === BACKEND.PortalSuspended) this.#onCommandTag("SELECT");
    else if (type === BACKEND.CommandComplete) this.#onCommandTag(this.#tag());
  }

  #tag(): string {
    let tag = "";
    for (let at = HEADER_SIZE; this.#prefix[at]; at++)
      tag += String.fromCharCode(this.#prefix[at] as number);
    return tag;
  }

  /** ROLLBACK TO has the tag of ROLLBACK, but another statement follows it before the transaction is over. */
  #onCommandTag(tag: string): void {
    if (tag === "ROLLBACK") this.#outcome = this.#mayHaveCommitted ? "unknown" : "rolled_back";
    else if (this.#outcome === "rolled_back") this.#outcome = "unknown";
    else if (!neverCommits.test(tag)) this.#mayHaveCommitted = true;
  }
}
