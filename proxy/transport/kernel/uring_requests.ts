/**
 * The common parts of all sockets on one io_uring: the queues, the memory for the kernel, and the numbers
 * that connect a result to its socket.
 */
import {
  EAGAIN,
  IORING_OP_ASYNC_CANCEL,
  IORING_OP_SEND,
  IORING_OP_SENDMSG,
  IORING_SETUP_COOP_TASKRUN,
  IORING_SETUP_CQSIZE,
  IORING_SETUP_SINGLE_ISSUER,
  IORING_SETUP_SUBMIT_ALL,
  IOSQE_CQE_SKIP_SUCCESS,
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
  MSG_WAITALL,
} from "./layout.ts";
import { Outgoing, type Sender } from "./outgoing.ts";
import { ReceiveBuffers } from "./receive_buffers.ts";
import { modifiers, Ring } from "./ring.ts";
import { SendMemory } from "./send_memory.ts";

const REQUESTS = 4096;
const OUTCOMES = 16 * 1024;

const SEND_NOW = modifiers(IOSQE_CQE_SKIP_SUCCESS);
/** The kernel sends all data, or reports how much it has sent. */
const SEND_FLAGS = MSG_NOSIGNAL | MSG_WAITALL;

/** The kinds of requests. The kernel returns the kind with the result, beside the number of the socket. */
export const outcomeOf = {
  nothing: 0,
  receive: 1,
  send: 2,
  accept: 3,
  connect: 4,
  runtime: 5,
  readable: 6,
} as const;

/** An object with requests in the kernel. */
export interface Subject {
  outcome(kind: number, result: number, flags: number): void;
}

/** An object that needs a free buffer to receive into. */
export interface Receiver {
  receive(): void;
}

export class UringRequests {
  readonly ring = new Ring({
    requests: REQUESTS,
    outcomes: OUTCOMES,
    flags:
      IORING_SETUP_CQSIZE |
      IORING_SETUP_SUBMIT_ALL |
      IORING_SETUP_COOP_TASKRUN |
      IORING_SETUP_SINGLE_ISSUER,
  });
  readonly buffers = new ReceiveBuffers(this.ring);
  readonly memory = new SendMemory();
  /** The chunk in a receive buffer that a handler is reading now. */
  lent: Uint8Array | undefined;
  /** The number of that buffer. */
  lentBuffer = 0;
  onWork: () => void = () => {};

  readonly #subjects: (Subject | undefined)[] = [undefined]; // 0 is not used
  readonly #freeNumbers: number[] = [];
  readonly #senders: (Sender | undefined)[] = [];
  #senderCount = 0;
  #receivers: Receiver[] = [];
  readonly #spare: Outgoing[] = [];
  /** The data that the kernel was asked to send at once. */
  readonly #offered: (Outgoing | undefined)[] = [];
  #offeredCount = 0;
  /** Those that it has not sent completely, in the order of their results. */
  readonly #unsent: Outgoing[] = [];
  readonly #offers = this.add({
    outcome: (_number, result) => {
      const sender = this.#unsent.shift()?.sender;
      sender?.outcome(outcomeOf.send, result === -EAGAIN ? 0 : result, 0);
    },
  });

  /** The number of objects with requests, apart from `#offers`. */
  get subjects(): number {
    return this.#subjects.length - 2 - this.#freeNumbers.length;
  }

  add(subject: Subject): number {
    const number = this.#freeNumbers.pop() ?? this.#subjects.length;
    this.#subjects[number] = subject;
    return number;
  }

  /** Call this when the kernel has no more requests of the subject. */
  remove(number: number): void {
    this.#subjects[number] = undefined;
    this.#freeNumbers.push(number);
  }

  /** As `Ring.request`. */
  request(
    operation: number,
    fd: number,
    address: number,
    length: number,
    flags: number,
    subject: number,
    kind: number,
    offset = 0,
  ): void {
    this.ring.request(operation, fd, address, length, flags, subject, kind, offset);
    this.onWork();
  }

  /** Cancels a request. Its result is ECANCELED, or the one that it already had. */
  cancel(subject: number, kind: number): void {
    const userData = kind * 2 ** 32 + subject;
    this.request(IORING_OP_ASYNC_CANCEL, -1, userData, 0, 0, 0, outcomeOf.nothing);
  }

  sendsSoon(sender: Sender): void {
    this.#senders[this.#senderCount++] = sender;
    this.onWork();
  }

  receivesLater(receiver: Receiver): void {
    this.buffers.lendMore();
    this.#receivers.push(receiver);
  }

  /** Submits all requests, waits, and reports the results. Returns their number. */
  turn(limitMs: number): number {
    if (this.#receivers.length > 0 && this.buffers.anyFree) {
      const receivers = this.#receivers;
      this.#receivers = [];
      for (const receiver of receivers) receiver.receive();
    }
    if (this.#offeredCount === 0) this.#askSenders();
    this.buffers.publish();
    this.ring.wait(limitMs);
    if (this.#offeredCount > 0) this.#settleOffers();
    return this.ring.forEachOutcome(this.#tell);
  }

  #askSenders(): void {
    const senders = this.#senders;
    for (let index = 0; index < this.#senderCount; index++) {
      senders[index]?.sendNext();
      senders[index] = undefined;
    }
    this.#senderCount = 0;
  }

  /**
   * Asks the kernel to send these data now, as far as it can do so without waiting. There is a result only if
   * something is left.
   */
  offer(outgoing: Outgoing, descriptor: number): void {
    const number = this.#offeredCount++;
    this.#offered[number] = outgoing;
    this.#requestSend(outgoing, SEND_NOW, descriptor, MSG_DONTWAIT, this.#offers, number);
  }

  /** Asks the kernel to send these data when it can. The result is of the kind `outcomeOf.send`. */
  send(outgoing: Outgoing, descriptor: number, subject: number): void {
    this.#requestSend(outgoing, 0, descriptor, 0, subject, outcomeOf.send);
  }

  #requestSend(
    outgoing: Outgoing,
    modifier: number,
    descriptor: number,
    flags: number,
    subject: number,
    kind: number,
  ): void {
    const isOne = outgoing.pieces === 1;
    const operation = (isOne ? IORING_OP_SEND : IORING_OP_SENDMSG) | modifier;
    const address = isOne ? outgoing.address : outgoing.listPieces(this.memory);
    const length = isOne ? outgoing.bytes : 1;
    this.request(operation, descriptor, address, length, SEND_FLAGS | flags, subject, kind);
  }

  /**
   * The kernel has sent what was offered, apart from that for which there is a result. The senders know this
   * before any result is reported, as a handler may end their connection.
   */
  #settleOffers(): void {
    this.ring.forEachOutcomeOf(this.#offers, this.#noteUnsent);
    if (!this.ring.isCaughtUp) return; // more such results may follow
    const offered = this.#offered;
    for (let number = 0; number < this.#offeredCount; number++) {
      const outgoing = offered[number];
      if (outgoing !== undefined) this.release(outgoing);
      offered[number] = undefined;
    }
    this.#offeredCount = 0;
  }

  readonly #noteUnsent = (number: number): void => {
    const outgoing = this.#offered[number];
    if (outgoing === undefined) return;
    this.#offered[number] = undefined;
    this.#unsent.push(outgoing);
    outgoing.sender?.notSent(outgoing);
  };

  readonly #tell = (subject: number, kind: number, result: number, flags: number): void => {
    this.#subjects[subject]?.outcome(kind, result, flags);
  };

  /** Whether an array lies in a receive buffer. */
  isLent(bytes: Uint8Array): boolean {
    return bytes.buffer === this.buffers.memory.bytes.buffer;
  }

  newOutgoing(sender: Sender): Outgoing {
    const outgoing = this.#spare.pop() ?? new Outgoing();
    outgoing.sender = sender;
    return outgoing;
  }

  /** Nothing more of these data will be sent. */
  release(outgoing: Outgoing): void {
    outgoing.sent(outgoing.bytes, this.memory, this.buffers);
    outgoing.sender = undefined;
    if (this.#spare.length < 1024) this.#spare.push(outgoing);
  }
}
