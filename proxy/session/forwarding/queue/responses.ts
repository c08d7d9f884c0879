/** The client's pending responses, and its output, in which no message may interrupt another. */

import { withItem } from "../../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../../core/base/state.ts";
import { BACKEND } from "../../../../core/wire/codes.ts";
import { readyWith } from "../../../protocol/messages.ts";
import {
  type ByteSink,
  FAILED,
  nullLink,
  type PendingResponse,
} from "../../../protocol/pending_response.ts";
import type { ClientTransaction } from "../../../transaction/client_transaction.ts";
import { PendingQueue } from "./pending_queue.ts";

/** A node's socket is paused when this many bytes are buffered. */
export const BUFFERED_BYTES_MAX = 256 * 1024;

/**
 * The client is paused above this many pending responses. Each takes memory, and socket buffers can
 * hold hundreds of thousands of messages.
 */
export const PENDING_MAX = 16_384;

export class Responses extends PendingQueue {
  client: ByteSink;
  readonly #transaction: ClientTransaction;
  /** The client reads too slowly, so the sockets of nodes are paused. */
  #clientFull = false;
  /** Notifications and notices delayed by a response in progress. */
  #delayed: Uint8Array[] | undefined;
  /** Called once, when pending responses drop to half of `PENDING_MAX`. */
  onCaughtUp: (() => void) | undefined;
  /** Receives each message once while it is set. */
  observer: { fromNode(node: NodeId, type: number): void } | undefined;
  /** Receives all bytes for the client while it is set. The query cache stores results in this way. */
  tap: ((bytes: Uint8Array) => void) | undefined;
  /** The node that takes writes. */
  primaryLink = nullLink;
  /** Whether the last message sent to the client was not ReadyForQuery. */
  isMidRequest = false;

  constructor(client: ByteSink, transaction: ClientTransaction) {
    super();
    this.#transaction = transaction;

    this.client = client;
  }

  /** Whether the client is applying backpressure. */
  get clientFull(): boolean {
    return this.#clientFull;
  }

  /** The client socket is writable again, so paused nodes resume. */
  clientDrained(): void {
    if (!this.#clientFull) return;
    this.#clientFull = false;
    for (const link of this.links)
      if (link && link.bufferedBytes < BUFFERED_BYTES_MAX) link.sink.resume();
  }

  /** Whether the client has received a part of a message, so that only its rest may follow. */
  get midMessage(): boolean {
    if (this.endsBody) return true;
    return this.links.some((link) => link?.isMidMessage);
  }

  /** Writes to the client. Requires that no earlier response is pending. */
  toClient(bytes: Uint8Array): void {
    this.tap?.(bytes);
    if (!this.client.send(bytes)) this.pauseForClient();
  }

  /** Applies backpressure from a slow client. */
  pauseForClient(): void {
    this.#clientFull = true;
    for (const link of this.links) link?.sink.pause();
  }

  /** Completes a request that was handled internally. */
  sendReady(): void {
    this.toClient(readyWith(this.statusAt(undefined)));
  }

  /** Sends an asynchronous message, after any partly sent message. */
  sendAsync(frame: Uint8Array): void {
    if (this.#isScanning) this.#asyncMessages = withItem(this.#asyncMessages, frame);
    else if (this.midMessage) this.#delayed = withItem(this.#delayed, frame);
    else this.toClient(frame);
  }
  /**
   * Asynchronous messages queued during a scan, since earlier bytes may not have been forwarded
   * yet.
   */
  #asyncMessages: Uint8Array[] | undefined;
  #isScanning = false;
  /** The received bytes begin with the end of a message that the client has not received yet. */
  endsBody = false;

  /** Holds asynchronous messages back until `endScan`. */
  beginScan(): void {
    this.#isScanning = true;
  }

  get hasHeldMessages(): boolean {
    return this.#asyncMessages !== undefined;
  }

  endScan(): void {
    this.#isScanning = false;
    const messages = this.#asyncMessages;
    if (messages === undefined) return;
    this.#asyncMessages = undefined;
    for (const frame of messages) this.sendAsync(frame);
  }

  get hasDelayed(): boolean {
    return this.#delayed !== undefined && this.#delayed.length > 0;
  }

  /** Keeps a message until `flushDelayed`. */
  delay(frame: Uint8Array): void {
    this.#delayed = withItem(this.#delayed, frame);
  }

  /** Forwards notifications in order, even those that arrive within an internal response. */
  notify(frame: Uint8Array): void {
    this.delay(frame);
    if (!this.midMessage) this.flushDelayed();
  }

  flushDelayed(): void {
    if (this.#delayed?.length) for (const frame of this.#delayed.splice(0)) this.toClient(frame);
  }

  statusAt(pending: PendingResponse | undefined): number {
    const { reportedStatus } = this.#transaction;
    // The block is about to be aborted.
    return pending?.hasLostPart === true && reportedStatus === "T"
      ? FAILED
      : reportedStatus.charCodeAt(0);
  }

  /** Forwards bytes of a server. `last` is the type of the message that ends at `to`. */
  forward(bytes: Uint8Array, from: number, to: number, last: number): void {
    this.endsBody = false;
    if (to <= from) return;
    this.isMidRequest = last !== BACKEND.ReadyForQuery;
    this.toClient(from === 0 && to === bytes.length ? bytes : bytes.subarray(from, to));
  }
}
