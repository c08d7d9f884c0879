/**
 * A connected socket on epoll. Small writes made by handlers are batched and flushed after the
 * handlers return. Other writes go to the kernel immediately.
 */
import type { Pointer } from "bun:ffi";
import { SendQueue } from "../send_queue.ts";
import { type BatchedSocket, EPOLL_BUFFER_SIZE, type EpollBatch } from "./epoll_batch.ts";
import type { EpollShared, Watcher } from "./epoll_shared.ts";
import {
  EAGAIN,
  EINTR,
  EPOLLERR,
  EPOLLHUP,
  EPOLLIN,
  EPOLLOUT,
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
  SHUT_WR,
} from "./layout.ts";
import { errno, errorOf } from "./libc.ts";

export type Detached = { readonly descriptor: number; readonly received: Uint8Array };

/** Receives the events of a connected socket. */
export interface SocketOwner {
  /** Receives the data. A socket calls it directly, so that nothing else of its owner has to be in a cache. */
  readonly delivery: {
    /** `chunk` is valid until this function returns. */
    data(chunk: Uint8Array): void;
  };
  /** All data were sent. Called after `send` has returned false, or after `notifyWhenSent`. */
  onSent(): void;
  /** The peer will send no more. */
  onPeerEnd(): void;
  /** The same during a pause. `onPeerEnd` follows after the pause. */
  onPeerEndWhilePaused(): void;
  /** The connection is broken. The descriptor is closed already. */
  onError(error: Error): void;
}

const FLAGS = MSG_DONTWAIT | MSG_NOSIGNAL;
/** Bytes still read while paused. Most pauses end before this limit. */
const PAUSED_BYTES_MAX = 32 * 1024;
const NO_BYTES = new Uint8Array(0);

export class EpollSocket implements Watcher, BatchedSocket {
  readonly #shared: EpollShared;
  readonly #batch: EpollBatch;
  readonly descriptor: number;
  readonly #owner: SocketOwner;
  readonly #delivery: SocketOwner["delivery"];
  #events = EPOLLIN;
  #isOpen = true;
  #paused = false;
  #pausedBytes = 0;
  /** A read is in the batch and `onRead` is pending. */
  #isBeingRead = false;
  batchOffset = 0;
  batchSize = 0;
  /** Data that the kernel has not accepted. Writes are not batched until it drains. */
  #queue: SendQueue | undefined;
  /** The errno of a failed write, or 0. Reported after all of the peer's data has been read. */
  #failure = 0;
  /** The owner waits for `onSent`. */
  #needsDrain = false;
  #detached: { resolve(detached: Detached | undefined): void; received: Uint8Array } | undefined;

  constructor(shared: EpollShared, descriptor: number, owner: SocketOwner) {
    this.#shared = shared;
    this.#batch = shared.batch;
    this.descriptor = descriptor;
    this.#owner = owner;
    this.#delivery = owner.delivery;
    shared.watch(descriptor, EPOLLIN, this);
  }

  /** The number of buffered bytes. */
  get unsent(): number {
    return this.batchSize + this.#queued;
  }

  get #queued(): number {
    return this.#queue?.bytes ?? 0;
  }

  // ---------------------------------------------------------------- sending

  /** Sends bytes, like `Conn.send`. Returns false when much is buffered: stop until `onSent`. */
  send(bytes: Uint8Array): boolean {
    if (this.#queued === 0 && this.#batch.addToBatch(this, bytes)) return true;
    this.flushBatch();
    const sent = this.#queued > 0 ? 0 : this.#write(bytes);
    if (sent === bytes.length) return true;
    this.queueUnsent(sent === 0 ? bytes : bytes.subarray(sent));
    this.#needsDrain = true;
    return false;
  }

  queueUnsent(rest: Uint8Array, error = 0): void {
    this.#recordError(error);
    this.#queue ??= new SendQueue();
    this.#queue.push(rest);
    this.#setEvents(this.#events | EPOLLOUT);
  }

  #recordError(error: number): void {
    if (this.#failure === 0 && error !== EAGAIN && error !== EINTR) this.#failure = error;
  }

  /** Gives the kernel the bytes that wait for the end of the turn, if the socket can do so now. */
  flushBatch(): void {
    if (this.batchSize > 0) this.#batch.write();
  }

  /** Writes as much as the kernel accepts, and returns the number of bytes. */
  #write(bytes: Uint8Array): number {
    const { sendBuffer, libc } = this.#shared;
    const { length } = bytes;
    const offset = this.#batch.offsetOf(bytes);
    if (offset >= 0) {
      const address = (this.#batch.memory.address + offset) as Pointer;
      return this.#bytesSent(libc.send(this.descriptor, address, length, FLAGS));
    }
    let sent = 0;
    while (sent < length) {
      const end = Math.min(sent + EPOLL_BUFFER_SIZE, length);
      sendBuffer.bytes.set(sent === 0 && end === length ? bytes : bytes.subarray(sent, end));
      const written = this.#bytesSent(
        libc.send(this.descriptor, sendBuffer.address, end - sent, FLAGS),
      );
      sent += written;
      if (sent < end) break;
    }
    return sent;
  }

  #bytesSent(result: number): number {
    if (result >= 0) return result;
    this.#recordError(errno());
    return 0;
  }

  #flush(): void {
    const queue = this.#queue;
    for (let chunk = queue?.next(); chunk !== undefined; chunk = queue?.next()) {
      const sent = this.#write(chunk);
      queue?.consume(sent);
      if (sent < chunk.length) return;
    }
    this.#setEvents(this.#events & ~EPOLLOUT);
    if (this.#detached !== undefined) this.#finishDetach();
    else if (this.#needsDrain) {
      this.#needsDrain = false;
      this.#owner.onSent();
    }
  }

  /** Makes the socket call `onSent` when all data were sent, even if `send` has not returned false. */
  notifyWhenSent(): void {
    this.#needsDrain = true;
    this.#setEvents(this.#events | EPOLLOUT);
  }

  /** Ends the sending direction. Call this only when all data were sent. */
  shutDown(): void {
    this.#shared.libc.shutdown(this.descriptor, SHUT_WR);
  }

  // ---------------------------------------------------------------- receiving

  ready(events: number): void {
    const isHangup = (events & (EPOLLHUP | EPOLLERR)) !== 0;
    if ((this.#events & EPOLLOUT) !== 0 && (isHangup || (events & EPOLLOUT) !== 0)) this.#flush();
    if (!this.#isOpen) return;
    if ((this.#events & EPOLLIN) !== 0) this.#batch.read(this);
    else if (this.#failure !== 0) this.#failWithErrno(this.#failure);
    else if (isHangup) this.#stopWatching();
  }

  /** Unregisters a paused socket, because epoll would report the hangup repeatedly. */
  #stopWatching(): void {
    this.#isWatched = false;
    this.#shared.unwatch(this.descriptor);
  }
  #isWatched = true;

  beginReading(): boolean {
    this.#isBeingRead = this.#isOpen && (this.#events & EPOLLIN) !== 0;
    return this.#isBeingRead;
  }

  onRead(result: number, buffer: number): void {
    this.#isBeingRead = false;
    if (!this.#isOpen) return;
    if (result < 0) this.#recordError(-result);
    if (result <= 0 && this.#failure !== 0) this.#failWithErrno(this.#failure);
    else if (this.#detached !== undefined) {
      if (result > 0) this.#detached.received = this.#batch.view(buffer, result).slice();
      this.#finishDetach();
    } else if (result > 0) {
      if (this.#paused) this.#countPausedBytes(result);
      this.#delivery.data(this.#batch.view(buffer, result));
    } else if (result === 0) {
      this.#setEvents(this.#events & ~EPOLLIN);
      // EOF is read again on resume.
      if (this.#paused) this.#owner.onPeerEndWhilePaused();
      else this.#owner.onPeerEnd();
    }
  }

  #countPausedBytes(length: number): void {
    this.#pausedBytes += length;
    if (this.#pausedBytes >= PAUSED_BYTES_MAX) this.#setEvents(this.#events & ~EPOLLIN);
  }

  /** Stops reading soon. Data that were read meanwhile are still reported. */
  pause(): void {
    this.#paused = true;
  }

  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#pausedBytes = 0;
    this.#setEvents(this.#events | EPOLLIN);
  }

  #setEvents(events: number): void {
    if (!this.#isOpen) return;
    if (!this.#isWatched) {
      this.#isWatched = true;
      this.#shared.watch(this.descriptor, events, this);
    } else if (events !== this.#events) this.#shared.change(this.descriptor, events);
    this.#events = events;
  }

  // ---------------------------------------------------------------- closing

  #failWithErrno(error: number): void {
    this.fail(errorOf(error, "connection lost"));
  }

  fail(error: Error): void {
    const isOwned = this.#detached === undefined;
    this.close();
    if (isOwned) this.#owner.onError(error);
  }

  /** Closes the socket. The owner gets no more events. */
  close(): void {
    if (!this.#isOpen) return;
    this.flushBatch();
    this.#unregister();
    this.#queue?.clear();
    this.#shared.libc.close(this.descriptor);
    this.#detached?.resolve(undefined);
    this.#detached = undefined;
  }

  #unregister(): void {
    this.#isOpen = false;
    this.#shared.unwatch(this.descriptor);
  }

  /**
   * Stops without closing the socket, after all data were sent. Resolves to the descriptor and the
   * unreported data of the peer; undefined when the peer has disconnected.
   */
  detach(): Promise<Detached | undefined> {
    return new Promise((resolve) => {
      if (!this.#isOpen) return resolve(undefined);
      this.#setEvents(this.#events & ~EPOLLIN);
      this.flushBatch();
      this.#detached = { resolve, received: NO_BYTES };
      this.#finishDetach();
    });
  }

  /** Completes `detach` once no writes or reads are pending. */
  #finishDetach(): void {
    const detached = this.#detached;
    if (detached === undefined || this.unsent > 0 || this.#isBeingRead) return;
    this.#detached = undefined;
    this.#unregister();
    detached.resolve({ descriptor: this.descriptor, received: detached.received });
  }
}
