/**
 * A connected socket on io_uring. One request stays in the kernel and reports all received data. Data to
 * send are collected until the end of the turn, and sent by one request.
 */
import { SendQueue } from "../send_queue.ts";
import {
  ECANCELED,
  ENOBUFS,
  IORING_CQE_BUFFER_SHIFT,
  IORING_CQE_F_BUFFER,
  IORING_CQE_F_MORE,
  IORING_OP_CLOSE,
  IORING_OP_RECV,
  IORING_RECV_MULTISHOT,
  IOSQE_BUFFER_SELECT,
  SHUT_WR,
} from "./layout.ts";
import { errorOf, libc } from "./libc.ts";
import { type Outgoing, PIECES_MAX, type Sender } from "./outgoing.ts";
import type { Detached, SocketOwner, StreamSocket } from "./poller.ts";
import { RECEIVE_BUFFER_SIZE } from "./receive_buffers.ts";
import { modifiers } from "./ring.ts";
import { SEND_BLOCK_SIZE, type SendBlock } from "./send_memory.ts";
import { outcomeOf, type Subject, type UringRequests } from "./uring_requests.ts";

const RECEIVE = IORING_OP_RECV | modifiers(IOSQE_BUFFER_SELECT, IORING_RECV_MULTISHOT);
/** The same for one piece of data. No more data arrive when a pause begins. */
const RECEIVE_PIECE = IORING_OP_RECV | modifiers(IOSQE_BUFFER_SELECT);
/** A shorter piece is the end of a large transfer. PostgreSQL and libpq write 8 KB at once. */
const FULL_PIECE_MIN = 4096;
/** Unsent bytes from which on `send` asks to stop. */
const UNSENT_FULL = 128 * 1024;
/** The most bytes in send requests at a time. Further data wait in a queue. */
const OFFERED_MAX = 512 * 1024;
/** How many bytes are still read during a pause. Most pauses end before that. */
const PAUSED_BYTES_MAX = 32 * 1024;
/** Smaller data are always copied. Larger ones may be sent directly from a receive buffer. */
const WORTH_KEEPING = 2048;

export class UringSocket implements StreamSocket, Subject, Sender {
  readonly #shared: UringRequests;
  readonly #owner: SocketOwner;
  readonly #delivery: SocketOwner["delivery"];
  readonly #subject: number;
  readonly #descriptor: number;
  #phase: "open" | "detaching" | "closed" = "open";
  /** Whether the kernel has a receive request. */
  #receives = false;
  #paused = false;
  #pausedBytes = 0;
  /** The peer sends more than the owner can take, so one piece is received at a time. */
  #takesPieces = false;
  /** The peer has disconnected during a pause. */
  #finishUntold = false;
  /** The data in a send request with a result, and those for the next request. */
  #sending: Outgoing | undefined;
  #next: Outgoing | undefined;
  #queue: SendQueue | undefined;
  /** Whether the owner waits for `onSent`. */
  #isAwaited = false;
  unsent = 0;
  #detached: { resolve(detached: Detached | undefined): void; received: Uint8Array[] } | undefined;

  constructor(shared: UringRequests, descriptor: number, owner: SocketOwner) {
    this.#shared = shared;
    this.#owner = owner;
    this.#delivery = owner.delivery;
    this.#descriptor = descriptor;
    this.#subject = shared.add(this);
    this.receive();
  }

  /** Submits the request that reports all received data. */
  receive(): void {
    const isHeldBack = this.#pausedBytes >= PAUSED_BYTES_MAX;
    if (this.#receives || isHeldBack || this.#phase !== "open") return;
    this.#receives = true;
    const operation = this.#takesPieces ? RECEIVE_PIECE : RECEIVE;
    this.#shared.request(operation, this.#descriptor, 0, 0, 0, this.#subject, outcomeOf.receive);
  }

  // ---------------------------------------------------------------- sending

  send(bytes: Uint8Array): boolean {
    const waiting = this.#queue?.bytes ?? 0;
    const mayGo = waiting === 0 && this.unsent <= OFFERED_MAX;
    this.unsent += bytes.length;
    if (!mayGo || !this.#offer(bytes)) this.#enqueue(bytes);
    if (this.unsent <= UNSENT_FULL) return true;
    this.#isAwaited = true;
    return false;
  }

  /** Adds data to the queue, from which they are sent later. */
  #enqueue(bytes: Uint8Array): void {
    this.#queue ??= new SendQueue();
    this.#queue.push(bytes);
    if (this.#sending === undefined && this.#next === undefined) this.#offerQueued();
  }

  /** Adds data to the next send request, if there is room. */
  #offer(bytes: Uint8Array): boolean {
    const shared = this.#shared;
    const { buffers, memory } = shared;
    const { length } = bytes;
    if (this.#next !== undefined && this.#next.pieces === PIECES_MAX) return false;
    const isWhole = bytes === shared.lent;
    const mayStay = isWhole || (length >= WORTH_KEEPING && shared.isLent(bytes));
    if (mayStay && buffers.arePlenty) {
      const offset = isWhole ? shared.lentBuffer * RECEIVE_BUFFER_SIZE : bytes.byteOffset;
      const buffer = (offset / RECEIVE_BUFFER_SIZE) | 0;
      buffers.keep(buffer);
      this.#add(buffers.memory.address + offset, length, buffer);
      return true;
    }
    if (length > SEND_BLOCK_SIZE) return false;
    const block = memory.copy(bytes);
    const address = block.memory.address + block.end - length;
    if (this.#next?.extend(address, length, block) === true) memory.release(block);
    else this.#add(address, length, block);
    return true;
  }

  #add(address: number, length: number, place: SendBlock | number): void {
    if (this.#next === undefined) {
      this.#next = this.#shared.newOutgoing(this);
      if (this.#sending === undefined) this.#shared.sendsSoon(this);
    }
    this.#next.add(address, length, place);
  }

  sendNext(): void {
    const next = this.#next;
    if (next === undefined || this.#sending !== undefined || this.#phase === "closed") return;
    this.#next = undefined;
    const isLast = this.unsent === next.bytes;
    if (isLast && !this.#isAwaited && this.#phase === "open") {
      this.unsent = 0;
      this.#shared.offer(next, this.#descriptor);
    } else this.#submit(next);
  }

  notSent(outgoing: Outgoing): void {
    this.#sending = outgoing;
    this.unsent += outgoing.bytes;
  }

  /** Sends as soon as the kernel has room. It has no other send request of this socket. */
  #submit(outgoing: Outgoing): void {
    this.#sending = outgoing;
    this.#shared.send(outgoing, this.#descriptor, this.#subject);
  }

  #onSent(result: number): void {
    const sending = this.#sending;
    if (sending === undefined) return;
    const shared = this.#shared;
    const isOver = result < 0 || this.#phase === "closed";
    if (isOver) {
      this.#sending = undefined;
      shared.release(sending);
      if (this.#phase === "closed") this.#forget();
      else this.#break(-result);
      return;
    }
    this.unsent -= result;
    sending.sent(result, shared.memory, shared.buffers);
    if (sending.bytes > 0) {
      this.#submit(sending);
      return;
    }
    this.#sending = undefined;
    shared.release(sending);
    this.#offerQueued();
    const next = this.#next;
    this.#next = undefined;
    if (next !== undefined) this.#submit(next);
    else this.#allSent();
  }

  /** Moves data from the queue to the next send request. */
  #offerQueued(): void {
    const queue = this.#queue;
    if (queue === undefined) return;
    let offered = this.unsent - queue.bytes;
    for (let chunk = queue.next(); chunk !== undefined; chunk = queue.next()) {
      if (offered > OFFERED_MAX) return;
      const piece = chunk.length > SEND_BLOCK_SIZE ? chunk.subarray(0, SEND_BLOCK_SIZE) : chunk;
      if (!this.#offer(piece)) return;
      queue.consume(piece.length);
      offered += piece.length;
    }
  }

  #allSent(): void {
    if (this.#detached !== undefined) this.#detachWhenQuiet();
    if (!this.#isAwaited) return;
    this.#isAwaited = false;
    if (this.#phase === "open") this.#owner.onSent();
  }

  /** The ring takes requests only at the end of the turn, and reports their results. */
  writeGathered(): void {}

  tellWhenSent(): void {
    this.#isAwaited = true;
  }

  /**
   * This does not use the ring, whose thread would act on the descriptor's number later, when it may belong
   * to another client.
   */
  shutDown(): void {
    libc().shutdown(this.#descriptor, SHUT_WR);
  }

  // ---------------------------------------------------------------- receiving

  pause(): void {
    this.#paused = true;
  }

  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#pausedBytes = 0;
    if (this.#finishUntold) {
      this.#finishUntold = false;
      this.#owner.onPeerFinished();
    } else this.receive();
  }

  outcome(kind: number, result: number, flags: number): void {
    if (kind === outcomeOf.send) this.#onSent(result);
    else this.#onReceived(result, flags);
  }

  #onReceived(result: number, flags: number): void {
    this.#receives = (flags & IORING_CQE_F_MORE) !== 0;
    if ((flags & IORING_CQE_F_BUFFER) !== 0) {
      const buffer = flags >>> IORING_CQE_BUFFER_SHIFT;
      const { buffers } = this.#shared;
      buffers.take(buffer);
      if (result > 0) this.#tell(buffer, result);
      buffers.release(buffer);
    }
    if (this.#receives) return;
    if (result > 0 && result < FULL_PIECE_MIN) this.#takesPieces = false;
    if (this.#phase === "closed") this.#forget();
    else if (result === -ENOBUFS && this.#detached === undefined) this.#shared.receivesLater(this);
    else if (result > 0 || result === -ECANCELED || result === -ENOBUFS) this.#receiveAgain();
    else if (result < 0) this.#break(-result);
    else this.#finished();
  }

  #receiveAgain(): void {
    if (this.#detached !== undefined) this.#detachWhenQuiet();
    else this.receive();
  }

  #tell(buffer: number, length: number): void {
    const shared = this.#shared;
    const chunk = shared.buffers.views.of(buffer, length);
    if (this.#phase === "open") {
      if (this.#paused) this.#receivedInPause(length);
      shared.lent = chunk;
      shared.lentBuffer = buffer;
      this.#delivery.data(chunk);
      shared.lent = undefined;
    } else this.#detached?.received.push(chunk.slice());
  }

  #receivedInPause(length: number): void {
    const before = this.#pausedBytes;
    this.#pausedBytes += length;
    const isMuch = before < PAUSED_BYTES_MAX && this.#pausedBytes >= PAUSED_BYTES_MAX;
    if (!isMuch) return;
    this.#takesPieces = true;
    this.#stopReceiving();
  }

  #stopReceiving(): void {
    if (this.#receives) this.#shared.cancel(this.#subject, outcomeOf.receive);
  }

  #finished(): void {
    if (this.#detached !== undefined) this.#detachWhenQuiet();
    else if (this.#paused) {
      this.#finishUntold = true;
      this.#owner.onFinishedInPause();
    } else this.#owner.onPeerFinished();
  }

  // ---------------------------------------------------------------- the end

  #break(error: number): void {
    const isOwned = this.#detached === undefined;
    this.close();
    if (isOwned) this.#owner.onBroken(errorOf(error, "connection lost"));
  }

  close(): void {
    if (this.#phase === "closed") return;
    this.#phase = "closed";
    this.#stopReceiving();
    if (this.#sending !== undefined) this.#shared.cancel(this.#subject, outcomeOf.send);
    this.#shared.request(IORING_OP_CLOSE, this.#descriptor, 0, 0, 0, 0, outcomeOf.nothing);
    this.#dropUnsent();
    this.#forget();
    this.#detached?.resolve(undefined);
    this.#detached = undefined;
  }

  #dropUnsent(): void {
    const next = this.#next;
    this.#next = undefined;
    this.unsent = 0;
    this.#queue?.clear();
    if (next !== undefined) this.#shared.release(next);
  }

  /** Releases the subject's number when the kernel has no more requests with it. */
  #forget(): void {
    if (this.#isForgotten || this.#receives || this.#sending !== undefined) return;
    this.#isForgotten = true;
    this.#shared.remove(this.#subject);
  }
  #isForgotten = false;

  detach(): Promise<Detached | undefined> {
    if (this.#phase !== "open") return Promise.resolve(undefined);
    this.#phase = "detaching";
    return new Promise((resolve) => {
      this.#detached = { resolve, received: [] };
      this.#stopReceiving();
      this.#detachWhenQuiet();
    });
  }

  #detachWhenQuiet(): void {
    const detached = this.#detached;
    if (detached === undefined || this.#receives || this.unsent > 0) return;
    this.#detached = undefined;
    this.#phase = "closed";
    this.#forget();
    const received = new Uint8Array(Buffer.concat(detached.received));
    detached.resolve({ descriptor: this.#descriptor, received });
  }
}
