/**
 * A connected socket on epoll. Small writes made by handlers are batched and flushed after the
 * handlers return. Other writes go to the kernel immediately.
 */
import type { Pointer } from "bun:ffi";
import { SendQueue } from "../send_queue.ts";
import type { EpollShared, Watcher } from "./epoll_shared.ts";
import { type BatchedSocket, EPOLL_BUFFER_SIZE, type EpollTurn } from "./epoll_turn.ts";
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
  /** All data were sent. Called after `send` has returned false, or after `tellWhenSent`. */
  onSent(): void;
  /** The peer will send no more. */
  onPeerFinished(): void;
  /** The same during a pause. `onPeerFinished` follows after the pause. */
  onFinishedInPause(): void;
  /** The connection is broken. The descriptor is closed already. */
  onBroken(error: Error): void;
}

const FLAGS = MSG_DONTWAIT | MSG_NOSIGNAL;
/** Bytes still read while paused. Most pauses end before this limit. */
const PAUSED_BYTES_MAX = 32 * 1024;
const nothing = new Uint8Array(0);

export class EpollSocket implements Watcher, BatchedSocket {
  readonly #shared: EpollShared;
  readonly #turn: EpollTurn;
  readonly descriptor: number;
  readonly #owner: SocketOwner;
  readonly #delivery: SocketOwner["delivery"];
  #events = EPOLLIN;
  #isOpen = true;
  #paused = false;
  #pausedBytes = 0;
  /** A read is in the batch and `onRead` is pending. */
  #isBeingRead = false;
  gatheredAt = 0;
  gatheredSize = 0;
  /** Data that the kernel has not accepted. Writes are not batched until it drains. */
  #queue: SendQueue | undefined;
  /** The errno of a failed write, or 0. Reported after all of the peer's data has been read. */
  #failure = 0;
  /** The owner waits for `onSent`. */
  #isAwaited = false;
  #detached: { resolve(detached: Detached | undefined): void; received: Uint8Array } | undefined;

  constructor(shared: EpollShared, descriptor: number, owner: SocketOwner) {
    this.#shared = shared;
    this.#turn = shared.turn;
    this.descriptor = descriptor;
    this.#owner = owner;
    this.#delivery = owner.delivery;
    shared.watch(descriptor, EPOLLIN, this);
  }

  /** The number of buffered bytes. */
  get unsent(): number {
    return this.gatheredSize + this.#queued;
  }

  get #queued(): number {
    return this.#queue?.bytes ?? 0;
  }

  // ---------------------------------------------------------------- sending

  /** Sends bytes, like `Conn.send`. Returns false when much is buffered: stop until `onSent`. */
  send(bytes: Uint8Array): boolean {
    if (this.#queued === 0 && this.#turn.gather(this, bytes)) return true;
    this.writeGathered();
    const sent = this.#queued > 0 ? 0 : this.#write(bytes);
    if (sent === bytes.length) return true;
    this.notSent(sent === 0 ? bytes : bytes.subarray(sent));
    this.#isAwaited = true;
    return false;
  }

  notSent(rest: Uint8Array, error = 0): void {
    this.#noteError(error);
    this.#queue ??= new SendQueue();
    this.#queue.push(rest);
    this.#want(this.#events | EPOLLOUT);
  }

  #noteError(error: number): void {
    if (this.#failure === 0 && error !== EAGAIN && error !== EINTR) this.#failure = error;
  }

  /** Gives the kernel the bytes that wait for the end of the turn, if the socket can do so now. */
  writeGathered(): void {
    if (this.gatheredSize > 0) this.#turn.write();
  }

  /** Writes as much as the kernel accepts, and returns the number of bytes. */
  #write(bytes: Uint8Array): number {
    const { toSend, libc } = this.#shared;
    const { length } = bytes;
    const place = this.#turn.placeOf(bytes);
    if (place >= 0) {
      const address = (this.#turn.memory.address + place) as Pointer;
      return this.#taken(libc.send(this.descriptor, address, length, FLAGS));
    }
    let sent = 0;
    while (sent < length) {
      const end = Math.min(sent + EPOLL_BUFFER_SIZE, length);
      toSend.bytes.set(sent === 0 && end === length ? bytes : bytes.subarray(sent, end));
      const taken = this.#taken(libc.send(this.descriptor, toSend.address, end - sent, FLAGS));
      sent += taken;
      if (sent < end) break;
    }
    return sent;
  }

  #taken(result: number): number {
    if (result >= 0) return result;
    this.#noteError(errno());
    return 0;
  }

  #flush(): void {
    const queue = this.#queue;
    for (let chunk = queue?.next(); chunk !== undefined; chunk = queue?.next()) {
      const sent = this.#write(chunk);
      queue?.consume(sent);
      if (sent < chunk.length) return;
    }
    this.#want(this.#events & ~EPOLLOUT);
    if (this.#detached !== undefined) this.#giveUpWhenDone();
    else if (this.#isAwaited) {
      this.#isAwaited = false;
      this.#owner.onSent();
    }
  }

  /** Makes the socket call `onSent` when all data were sent, even if `send` has not returned false. */
  tellWhenSent(): void {
    this.#isAwaited = true;
    this.#want(this.#events | EPOLLOUT);
  }

  /** Ends the sending direction. Call this only when all data were sent. */
  shutDown(): void {
    this.#shared.libc.shutdown(this.descriptor, SHUT_WR);
  }

  // ---------------------------------------------------------------- receiving

  ready(events: number): void {
    const isGone = (events & (EPOLLHUP | EPOLLERR)) !== 0;
    if ((this.#events & EPOLLOUT) !== 0 && (isGone || (events & EPOLLOUT) !== 0)) this.#flush();
    if (!this.#isOpen) return;
    if ((this.#events & EPOLLIN) !== 0) this.#turn.read(this);
    else if (this.#failure !== 0) this.#break(this.#failure);
    else if (isGone) this.#stopWatching();
  }

  /** Unregisters a paused socket, because epoll would report the hangup repeatedly. */
  #stopWatching(): void {
    this.#isWatched = false;
    this.#shared.forget(this.descriptor);
  }
  #isWatched = true;

  beginReading(): boolean {
    this.#isBeingRead = this.#isOpen && (this.#events & EPOLLIN) !== 0;
    return this.#isBeingRead;
  }

  received(result: number, buffer: number): void {
    this.#isBeingRead = false;
    if (!this.#isOpen) return;
    if (result < 0) this.#noteError(-result);
    if (result <= 0 && this.#failure !== 0) this.#break(this.#failure);
    else if (this.#detached !== undefined) {
      if (result > 0) this.#detached.received = this.#turn.lend(buffer, result).slice();
      this.#giveUpWhenDone();
    } else if (result > 0) {
      if (this.#paused) this.#receivedInPause(result);
      this.#delivery.data(this.#turn.lend(buffer, result));
    } else if (result === 0) {
      this.#want(this.#events & ~EPOLLIN);
      // EOF is read again on resume.
      if (this.#paused) this.#owner.onFinishedInPause();
      else this.#owner.onPeerFinished();
    }
  }

  #receivedInPause(length: number): void {
    this.#pausedBytes += length;
    if (this.#pausedBytes >= PAUSED_BYTES_MAX) this.#want(this.#events & ~EPOLLIN);
  }

  /** Stops reading soon. Data that were read meanwhile are still reported. */
  pause(): void {
    this.#paused = true;
  }

  resume(): void {
    if (!this.#paused) return;
    this.#paused = false;
    this.#pausedBytes = 0;
    this.#want(this.#events | EPOLLIN);
  }

  #want(events: number): void {
    if (!this.#isOpen) return;
    if (!this.#isWatched) {
      this.#isWatched = true;
      this.#shared.watch(this.descriptor, events, this);
    } else if (events !== this.#events) this.#shared.change(this.descriptor, events);
    this.#events = events;
  }

  // ---------------------------------------------------------------- closing

  #break(error: number): void {
    this.fail(errorOf(error, "connection lost"));
  }

  fail(error: Error): void {
    const isOwned = this.#detached === undefined;
    this.close();
    if (isOwned) this.#owner.onBroken(error);
  }

  /** Closes the socket. The owner gets no more events. */
  close(): void {
    if (!this.#isOpen) return;
    this.writeGathered();
    this.#forget();
    this.#queue?.clear();
    this.#shared.libc.close(this.descriptor);
    this.#detached?.resolve(undefined);
    this.#detached = undefined;
  }

  #forget(): void {
    this.#isOpen = false;
    this.#shared.forget(this.descriptor);
  }

  /**
   * Stops without closing the socket, after all data were sent. Resolves to the descriptor and the
   * unreported data of the peer; undefined when the peer has disconnected.
   */
  detach(): Promise<Detached | undefined> {
    return new Promise((resolve) => {
      if (!this.#isOpen) return resolve(undefined);
      this.#want(this.#events & ~EPOLLIN);
      this.writeGathered();
      this.#detached = { resolve, received: nothing };
      this.#giveUpWhenDone();
    });
  }

  /** Completes `detach` once no writes or reads are pending. */
  #giveUpWhenDone(): void {
    const detached = this.#detached;
    if (detached === undefined || this.unsent > 0 || this.#isBeingRead) return;
    this.#detached = undefined;
    this.#forget();
    detached.resolve({ descriptor: this.descriptor, received: detached.received });
  }
}
