/**
 * Sends client messages to the servers. Messages that follow each other in one received chunk and go to the
 * same node are sent in one write, without a copy.
 */

import { withItem } from "../../../../core/base/shared_empty.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { SessionPorts } from "../../handler/ports.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { Opening, RequestStart } from "../../statements/statement_sharing.ts";
import { afterBegin } from "../../statements/statement_sharing.ts";
import { autoPrepare, pipelinedBeginSize, requestStartOn } from "./auto_prepare.ts";

interface Client {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: {
    /** Applies backpressure from a slow node. */
    pauseForNodes(): void;
  };
}

type Replay = Opening & { readonly link: NodeLink; readonly messages: Uint8Array };

const noChunk = new Uint8Array(0);

export class Outbound {
  #chunk: Uint8Array = noChunk;
  #link: NodeLink | undefined;
  #from = 0;
  #to = 0;
  /** Bytes for the same node that must be sent before those of the chunk. */
  #before: Uint8Array[] | undefined;
  /** What was sent since no request was open: nothing, only the replay of a block, or more. */
  #sent: "nothing" | Replay | "more" = "more";
  readonly #client: Client;

  constructor(client: Client) {
    this.#client = client;
  }

  /**
   * Sets the chunk that offsets in `forward` refer to. `startsRequest`: no response is pending, and
   * no node awaits a Sync.
   */
  open(chunk: Uint8Array, startsRequest = false): void {
    this.#sent = startsRequest ? "nothing" : "more";
    this.#chunk = chunk;
    this.#link = undefined;
  }

  /** Flushes and releases the chunk, which may be a large message. */
  close(): void {
    this.flush();
    this.#chunk = noChunk;
    this.#sent = "more";
  }

  /** Undefined unless the next bytes for this node start a request. */
  requestStartOn(link: NodeLink): RequestStart | undefined {
    if (this.#link !== undefined) return undefined;
    if (typeof this.#sent === "object" && this.#sent.link === link) return this.#sent;
    return this.#sent === "nothing" ? requestStartOn(link) : undefined;
  }

  /** Like `send`, for the statements that open a block without a Sync. */
  sendReplay(link: NodeLink, messages: Uint8Array, statementCount: number): void {
    const isFirst = this.#sent === "nothing" && this.#link === undefined;
    this.send(link, messages);
    if (isFirst) this.#sent = { link, messages, statementCount };
  }

  /** Like `send`. A request between the replay and its ROLLBACK is sent in one write with the latter. */
  sendRollback(link: NodeLink, message: Uint8Array): void {
    const sent = this.#sent;
    if (this.#link !== link || this.#streamingTo !== undefined) this.send(link, message);
    else {
      if (typeof sent === "object") this.#sent = { ...sent, rolledBack: sent.messages };
      this.flush(message);
    }
  }

  /**
   * Runs `send` with offsets that refer to `message`, which replaces a message in the client's
   * `chunk`.
   */
  from(message: Uint8Array, chunk: Uint8Array, send: () => boolean): boolean {
    this.flush();
    this.open(message);
    const isSent = send();
    this.flush();
    this.open(chunk);
    return isSent;
  }

  /** Sends bytes [from, to) of the chunk to one node at the next `flush`. */
  forward(link: NodeLink, from: number, to: number): void {
    if (this.#link === link && this.#to === from) {
      this.#to = to;
      return;
    }
    this.flush();
    this.#link = link;
    this.#from = from;
    this.#to = to;
  }

  /** Sends `bytes` in place of the chunk's bytes up to `to`, in one write with the bytes around them. */
  substitute(link: NodeLink, bytes: Uint8Array, to: number): void {
    if (this.#link !== link) this.flush();
    else if (this.#to > this.#from)
      this.#before = withItem(this.#before, this.#chunk.subarray(this.#from, this.#to));
    this.#link = link;
    this.#before = withItem(this.#before, bytes);
    this.#from = this.#to = to;
  }

  /**
   * Starts streaming the message forwarded up to `to`. Its recipient must get nothing else until it
   * ends. Returns whether it has one.
   */
  beginMessage(to: number): boolean {
    this.#streamingTo = this.#to === to ? this.#link : undefined;
    return this.#streamingTo !== undefined;
  }
  /** The node that has received a part of a message. */
  #streamingTo: NodeLink | undefined;
  #queued: { readonly link: NodeLink; readonly bytes: Uint8Array }[] | undefined;

  /** The first `size` bytes of the chunk continue this message. */
  forwardRest(size: number, isLast: boolean): void {
    if (this.#streamingTo !== undefined) this.forward(this.#streamingTo, 0, size);
    if (isLast) this.#endMessage();
  }

  #endMessage(): void {
    this.#streamingTo = undefined;
    for (const { link, bytes } of this.#queued?.splice(0) ?? []) this.send(link, bytes);
  }

  /** Sends internal messages, after the bytes already forwarded. */
  send(link: NodeLink, bytes: Uint8Array): void {
    if (this.#streamingTo === link) {
      this.#queued = withItem(this.#queued, { link, bytes });
      return;
    }
    this.flush();
    this.#write(link, bytes);
  }

  /** Like `send`, but in one write with the bytes already forwarded to this node. */
  append(link: NodeLink, bytes: Uint8Array): void {
    if (this.#link === link && this.#to === this.#chunk.length) this.flush(bytes);
    else this.substitute(link, bytes, this.#to);
  }

  flush(appended?: Uint8Array): void {
    const link = this.#link;
    if (link === undefined) return;
    this.#link = undefined;
    const whole = this.#from === 0 && this.#to === this.#chunk.length;
    const bytes = whole ? this.#chunk : this.#chunk.subarray(this.#from, this.#to);
    const before = this.#before;
    if (before === undefined) {
      this.#writeRequest(link, bytes, appended);
      return;
    }
    this.#before = undefined;
    before.push(bytes, appended ?? noChunk);
    this.#write(link, Buffer.concat(before));
  }

  #writeRequest(link: NodeLink, bytes: Uint8Array, appended: Uint8Array | undefined): void {
    const { ports, router } = this.#client;
    let start = ports.statements?.auto && this.requestStartOn(link);
    let request = bytes;
    const beginSize = start === "idle" ? pipelinedBeginSize(router, bytes) : 0;
    if (beginSize > 0) {
      this.#write(link, bytes.subarray(0, beginSize));
      start = bytes[0] === FRONTEND.Query ? "after_begin_query" : afterBegin;
      request = bytes.subarray(beginSize);
    }
    if (autoPrepare(ports, link, request, start)) router.statements.parsed("")?.evictFrom(link);
    this.#write(link, appended === undefined ? request : Buffer.concat([request, appended]));
  }

  #write(link: NodeLink, bytes: Uint8Array): void {
    this.#sent = "more";
    link.markDirty();
    if (!link.sink.send(bytes)) this.#client.stream.pauseForNodes();
  }
}
