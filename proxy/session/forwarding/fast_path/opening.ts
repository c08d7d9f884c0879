/**
 * A BEGIN pipelined with the transaction's first statement. Npgsql sends it as a Query, pgjdbc as
 * extended-protocol messages without a Sync.
 */
import { areEqual, hasAt } from "../../../../core/wire/compare.ts";
import type { Role } from "../../../routing/stage.ts";
import { IN_TRANSACTION, type NodeLink } from "../../protocol/due_response.ts";
import { isUsualAnswer, READY_SIZE, withoutLateBegin } from "../../protocol/usual_answer.ts";
import type { Boundary } from "./boundary.ts";
import type { KnownRequest } from "./known_requests.ts";

export class Opening {
  /** The BEGIN as a standalone request. */
  readonly known: KnownRequest;
  readonly boundary: Boundary;
  readonly request: Uint8Array;
  /** The client's messages and their response. */
  readonly messages: Uint8Array;
  readonly answer: Uint8Array;
  /** `messages` with the shared statement's server-side name. */
  readonly #renamed: Uint8Array;

  /** The client's messages are the first `size` bytes of the request. */
  constructor(known: KnownRequest, boundary: Boundary, request: Uint8Array, size: number) {
    this.known = known;
    this.boundary = boundary;
    this.request = request;
    this.messages = request.subarray(0, size);
    const renamed = known.renaming?.of(request) ?? request;
    this.#renamed = renamed.subarray(0, renamed.length - (request.length - size));
    this.answer =
      size === request.length ? boundary.answer : boundary.answer.subarray(0, -READY_SIZE);
  }

  /** Whether the bytes begin with these messages, and more follows. */
  isAt(bytes: Uint8Array): boolean {
    return bytes.length > this.messages.length && hasAt(bytes, 0, this.messages);
  }

  /** The messages for a node. `isFollowed`: it also receives the statement. */
  messagesFor(role: Role, isFollowed: boolean): Uint8Array {
    const forStandby = role === "reader" ? this.boundary.forStandby : undefined;
    return forStandby ?? (isFollowed ? this.#renamed : this.request);
  }
}

/** Reads the responses to a `PipelinedBegin` and the statement after it. */
export class OpeningAnswers {
  readonly opening: Opening;
  /** The node that runs the statement. */
  readonly #link: NodeLink;
  /** The node that gets only the BEGIN. */
  readonly other: NodeLink | undefined;
  /** pgpool responds to the BEGIN itself and sends it in deferred form. */
  readonly isLate: boolean;
  #hasBegun = false;
  #hasOtherBegun = false;
  /** The statement's response, buffered until the other node responds. */
  #held: Uint8Array | undefined;

  /** `links` receive the BEGIN now; empty if it is deferred. */
  constructor(opening: Opening, link: NodeLink, links: readonly NodeLink[]) {
    this.opening = opening;
    this.#link = link;
    this.other = links[0] === link ? links[1] : links[0];
    this.isLate = links.length === 0;
  }

  /**
   * Whether the BEGIN is a Query, whose response a server flushes immediately, and is pending on no
   * node.
   */
  get isBeginDue(): boolean {
    if (this.opening.known.messages !== undefined) return false;
    return this.isLate || (this.#hasBegun && (this.other === undefined || this.#hasOtherBegun));
  }

  /**
   * Returns the statement's response once all responses have arrived. Unexpected input changes no
   * state.
   */
  receive(link: NodeLink, bytes: Uint8Array): Uint8Array | "incomplete" | "unusual" {
    if (link === this.other) {
      if (this.#hasOtherBegun || !areEqual(bytes, this.opening.boundary.answer)) return "unusual";
      this.#hasOtherBegun = true;
      return this.#held ?? "incomplete";
    }
    const answer = link === this.#link && this.#held === undefined && this.#withoutBegin(bytes);
    if (!answer || (answer.length > 0 && !isUsualAnswer(answer, IN_TRANSACTION))) return "unusual";
    this.#hasBegun = true;
    if (answer.length === 0) return "incomplete";
    if (this.other === undefined || this.#hasOtherBegun) return answer;
    this.#held = new Uint8Array(answer);
    return "incomplete";
  }

  #withoutBegin(bytes: Uint8Array): Uint8Array | undefined {
    if (this.isLate)
      return isUsualAnswer(bytes, IN_TRANSACTION) ? withoutLateBegin(bytes) : undefined;
    if (this.#hasBegun) return bytes;
    const { answer } = this.opening;
    return hasAt(bytes, 0, answer) ? bytes.subarray(answer.length) : undefined;
  }

  /** Replays copies of the responses received so far. */
  tell(receive: (link: NodeLink, answer: Uint8Array) => void): void {
    const { opening, other } = this;
    if (other !== undefined && this.#hasOtherBegun)
      receive(other, new Uint8Array(opening.boundary.answer));
    if (this.#hasBegun) receive(this.#link, new Uint8Array(opening.answer));
    if (this.#held !== undefined) receive(this.#link, this.#held);
  }
}
