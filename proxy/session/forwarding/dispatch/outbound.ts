/**
 * Sends client messages to the servers. Messages that follow each other in one received chunk and go to the
 * same node are sent in one write, without a copy.
 */
import { withItem } from "../../../../core/base/shared_empty.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { SessionPorts } from "../../handler/ports.ts";
import { type NodeLink, noLinks } from "../../protocol/pending_response.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";
import { autoPrepare, pipelinedBeginSize, requestStartOn } from "../prepared/auto_prepare.ts";

interface Client {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: {
    /** Applies backpressure from a slow node. */
    pauseForNodes(): void;
  };
}

const noChunk = new Uint8Array(0);

export class Outbound {
  #chunk: Uint8Array = noChunk;
  #link: NodeLink | undefined;
  #from = 0;
  #to = 0;
  /** Bytes for the same node that must be sent before those of the chunk. */
  #before: Uint8Array[] | undefined;
  /** What was sent since no request was open: nothing, only the BEGIN for this node, or more. */
  #sent: "nothing" | NodeLink | "more" = "more";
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
    this.#broadcastEnd = 0;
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
    if (this.#sent === link) return "after_begin";
    return this.#sent === "nothing" ? requestStartOn(link) : undefined;
  }

  /** Like `send`, for messages whose response ends with the CommandComplete of a BEGIN. */
  sendBegin(link: NodeLink, bytes: Uint8Array): void {
    const isFirst = this.#sent === "nothing" && this.#link === undefined;
    this.send(link, bytes);
    if (isFirst) this.#sent = link;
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
  substitute(links: readonly NodeLink[], bytes: Uint8Array, to: number): void {
    const only = links[0];
    if (links.length > 1 || only === undefined) {
      this.#writeAll(links, bytes, to);
      return;
    }
    if (this.#link !== only) this.flush();
    else if (this.#to > this.#from)
      this.#before = withItem(this.#before, this.#chunk.subarray(this.#from, this.#to));
    this.#link = only;
    this.#before = withItem(this.#before, bytes);
    this.#from = this.#to = to;
  }

  forwardAll(links: readonly NodeLink[], from: number, to: number): void {
    const only = links[0];
    if (links.length === 1 && only !== undefined) this.forward(only, from, to);
    else this.#writeAll(links, this.#chunk.subarray(from, to), to);
  }

  /** `bytes` stand for the chunk's bytes up to `to`. */
  #writeAll(links: readonly NodeLink[], bytes: Uint8Array, to: number): void {
    this.flush();
    for (const link of links) this.#write(link, bytes);
    this.#broadcastLinks = links;
    this.#broadcastEnd = to;
  }
  /** Targets and end offset of the last multi-node write. */
  #broadcastLinks: readonly NodeLink[] = noLinks;
  #broadcastEnd = 0;

  /**
   * Starts streaming the message forwarded up to `to`. Its recipients must get nothing else until
   * it ends. Returns whether it has any.
   */
  beginMessage(to: number): boolean {
    if (this.#link !== undefined && this.#to === to) this.#streamingTo = [this.#link];
    else this.#streamingTo = this.#broadcastEnd === to ? this.#broadcastLinks : noLinks;
    return this.#streamingTo.length > 0;
  }
  /** Nodes that have received a part of a message. */
  #streamingTo: readonly NodeLink[] = noLinks;
  #queued: { readonly link: NodeLink; readonly bytes: Uint8Array }[] | undefined;

  /** The first `size` bytes of the chunk continue this message. */
  forwardRest(size: number, isLast: boolean): void {
    this.forwardAll(this.#streamingTo, 0, size);
    if (isLast) this.#endMessage();
  }

  #endMessage(): void {
    this.#streamingTo = noLinks;
    for (const { link, bytes } of this.#queued?.splice(0) ?? []) this.send(link, bytes);
  }

  /** Sends internal messages, after the bytes already forwarded. */
  send(link: NodeLink, bytes: Uint8Array): void {
    if (this.#streamingTo.length > 0 && this.#streamingTo.includes(link)) {
      this.#queued = withItem(this.#queued, { link, bytes });
      return;
    }
    this.flush();
    this.#write(link, bytes);
  }

  /** Like `send`, but in one write with the bytes already forwarded to this node. */
  append(link: NodeLink, bytes: Uint8Array): void {
    if (this.#link === link && this.#to === this.#chunk.length) this.flush(bytes);
    else this.substitute(link.asList, bytes, this.#to);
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
      start = bytes[0] === FRONTEND.Query ? "after_begin_query" : "after_begin";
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
