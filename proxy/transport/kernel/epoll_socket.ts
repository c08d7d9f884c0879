/**
 * A connected socket on epoll. It is read when it has data, and written at once as far as the kernel
 * accepts the data.
 */
import type { Pointer } from "bun:ffi";
import { SendQueue } from "../send_queue.ts";
import { EPOLL_BUFFER_SIZE, type EpollShared, type Watcher } from "./epoll_shared.ts";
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
import type { Detached, SocketOwner, StreamSocket } from "./poller.ts";

const FLAGS = MSG_DONTWAIT | MSG_NOSIGNAL;
/** How many bytes are still read during a pause. Most pauses end before that. */
const PAUSED_BYTES_MAX = 32 * 1024;
const nothing = new Uint8Array(0);

export class EpollSocket implements StreamSocket, Watcher {
  readonly #shared: EpollShared;
  readonly #descriptor: number;
  readonly #owner: SocketOwner;
  readonly #delivery: SocketOwner["delivery"];
  #events = EPOLLIN;
  #isOpen = true;
  #paused = false;
  #pausedBytes = 0;
  #queue: SendQueue | undefined;
  #detached: ((detached: Detached | undefined) => void) | undefined;

  constructor(shared: EpollShared, descriptor: number, owner: SocketOwner) {
    this.#shared = shared;
    this.#descriptor = descriptor;
    this.#owner = owner;
    this.#delivery = owner.delivery;
    shared.watch(descriptor, EPOLLIN, this);
  }

  get unsent(): number {
    return this.#queue?.bytes ?? 0;
  }

  // ---------------------------------------------------------------- sending

  send(bytes: Uint8Array): boolean {
    const sent = this.unsent > 0 ? 0 : this.#write(bytes);
    if (sent === bytes.length || !this.#isOpen) return true;
    this.#queue ??= new SendQueue();
    this.#queue.push(sent === 0 ? bytes : bytes.subarray(sent));
    this.#want(this.#events | EPOLLOUT);
    return false;
  }

  /** Writes as much as the kernel accepts, and returns the number of bytes. */
  #write(bytes: Uint8Array): number {
    const { received, lent, toSend, libc } = this.#shared;
    const { length } = bytes;
    if (bytes === lent)
      return this.#taken(libc.send(this.#descriptor, received.address, length, FLAGS));
    if (length > 2048 && bytes.buffer === received.bytes.buffer) {
      const address = (received.address + bytes.byteOffset) as Pointer;
      return this.#taken(libc.send(this.#descriptor, address, length, FLAGS));
    }
    let sent = 0;
    while (sent < length) {
      const end = Math.min(sent + EPOLL_BUFFER_SIZE, length);
      toSend.bytes.set(sent === 0 && end === length ? bytes : bytes.subarray(sent, end));
      const taken = this.#taken(libc.send(this.#descriptor, toSend.address, end - sent, FLAGS));
      sent += taken;
      if (sent < end) break;
    }
    return sent;
  }

  #taken(result: number): number {
    if (result >= 0) return result;
    const error = errno();
    if (error !== EAGAIN && error !== EINTR) this.#break(error);
    return 0;
  }

  #flush(): void {
    const queue = this.#queue;
    if (queue === undefined || queue.bytes === 0) return;
    for (let chunk = queue.next(); chunk !== undefined; chunk = queue.next()) {
      const sent = this.#write(chunk);
      if (!this.#isOpen) return;
      queue.consume(sent);
      if (sent < chunk.length) return;
    }
    this.#want(this.#events & ~EPOLLOUT);
    if (this.#detached !== undefined) this.#giveUp(this.#detached);
    else this.#owner.onSent();
  }

  /** Nothing to do here, since `onSent` is always called after buffered data were sent. */
  tellWhenSent(): void {}

  shutDown(): void {
    this.#shared.libc.shutdown(this.#descriptor, SHUT_WR);
  }

  // ---------------------------------------------------------------- receiving

  ready(events: number): void {
    const isGone = (events & (EPOLLHUP | EPOLLERR)) !== 0;
    if (isGone || (events & EPOLLOUT) !== 0) this.#flush();
    if (!this.#isOpen) return;
    if ((this.#events & EPOLLIN) !== 0) this.#read();
    else if (isGone) this.#stopWatching();
  }

  /**
   * Stops watching the socket during a pause, because epoll would report again and again that the peer has
   * disconnected.
   */
  #stopWatching(): void {
    this.#isWatched = false;
    this.#shared.forget(this.#descriptor);
  }
  #isWatched = true;

  #read(): void {
    const shared = this.#shared;
    const { received, libc } = shared;
    const length = libc.recv(this.#descriptor, received.address, EPOLL_BUFFER_SIZE, MSG_DONTWAIT);
    if (length > 0) {
      if (this.#paused) this.#receivedInPause(length);
      shared.lent = shared.view(length);
      this.#delivery.data(shared.lent);
    } else if (length === 0) {
      this.#want(this.#events & ~EPOLLIN);
      // After the pause the socket is read again.
      if (this.#paused) this.#owner.onFinishedInPause();
      else this.#owner.onPeerFinished();
    } else {
      const error = errno();
      if (error !== EAGAIN && error !== EINTR) this.#break(error);
    }
  }

  #receivedInPause(length: number): void {
    this.#pausedBytes += length;
    if (this.#pausedBytes >= PAUSED_BYTES_MAX) this.#want(this.#events & ~EPOLLIN);
  }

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
      this.#shared.watch(this.#descriptor, events, this);
    } else if (events !== this.#events) this.#shared.change(this.#descriptor, events);
    this.#events = events;
  }

  // ---------------------------------------------------------------- the end

  #break(error: number): void {
    const isOwned = this.#detached === undefined;
    this.close();
    if (isOwned) this.#owner.onBroken(errorOf(error, "connection lost"));
  }

  close(): void {
    if (!this.#isOpen) return;
    this.#forget();
    this.#queue?.clear();
    this.#shared.libc.close(this.#descriptor);
    this.#detached?.(undefined);
    this.#detached = undefined;
  }

  #forget(): void {
    this.#isOpen = false;
    this.#shared.forget(this.#descriptor);
  }

  detach(): Promise<Detached | undefined> {
    return new Promise((resolve) => {
      if (!this.#isOpen) return resolve(undefined);
      this.#want(this.#events & ~EPOLLIN);
      if (this.unsent === 0) this.#giveUp(resolve);
      else this.#detached = resolve;
    });
  }

  #giveUp(resolve: (detached: Detached) => void): void {
    this.#detached = undefined;
    this.#forget();
    resolve({ descriptor: this.#descriptor, received: nothing });
  }
}
