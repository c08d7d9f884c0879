/**
 * The two queues of an io_uring: one for requests and one for their results. One system call submits all
 * requests and waits for a result.
 */
import {
  EINTR,
  IORING_ENTER_EXT_ARG,
  IORING_ENTER_GETEVENTS,
  IORING_FEAT_EXT_ARG,
  IORING_OFF_SQES,
  IORING_SQ_CQ_OVERFLOW,
  ioCqringOffsets,
  ioSqringOffsets,
  ioUringCqe,
  ioUringGeteventsArg,
  ioUringParams,
  ioUringSqe,
  MAP_SHARED_POPULATE,
  SYS_io_uring_enter,
  SYS_io_uring_register,
  SYS_io_uring_setup,
} from "./layout.ts";
import {
  addressOf,
  errno,
  errorOf,
  highHalf,
  type Libc,
  libc,
  lowHalf,
  mapMemory,
} from "./libc.ts";

/**
 * Without this flag the kernel counts the wait as time for disks (iowait), which alarms those who watch a
 * machine. Linux 6.15 has added both numbers to <linux/io_uring.h>.
 */
const IORING_FEAT_NO_IOWAIT = 1 << 17;
const IORING_ENTER_NO_IOWAIT = 1 << 7;

const SQE_WORDS = ioUringSqe.size / 4;
const CQE_WORDS = ioUringCqe.size / 4;

/** Is called for each result with the two halves of `user_data`, the result code, and the flags. */
export type OnOutcome = (subject: number, kind: number, result: number, flags: number) => void;

export class Ring {
  readonly fd: number;
  readonly #libc: Libc = libc();
  /** The heads and tails of both queues, and the results. */
  readonly #queues: Int32Array;
  readonly #requests: Int32Array;
  readonly #requestTailAt: number;
  readonly #requestMask: number;
  readonly #requestCount: number;
  readonly #requestFlagsAt: number;
  readonly #outcomeHeadAt: number;
  readonly #outcomeTailAt: number;
  readonly #outcomesAt: number;
  readonly #outcomeMask: number;
  #tail: number;
  #head: number;
  /** The end of the results that were there after the last wait. */
  #outcomeTail: number;
  #unsubmitted = 0;
  /** Requests for which the queue had no room. */
  #postponed: (() => void)[] = [];

  readonly #waitArgument = new Int32Array(ioUringGeteventsArg.size / 4);
  /** A struct timespec: seconds and nanoseconds of 64 bits each. */
  readonly #waitTime = new Int32Array(4);
  #limitMs = 0;
  readonly #waitFlags: number;
  readonly #waitArgumentAt: ReturnType<typeof addressOf>;

  /**
   * Throws when the kernel or the container does not permit io_uring. `flags` are those of
   * io_uring_setup(2).
   */
  constructor(options: {
    readonly requests: number;
    readonly outcomes: number;
    readonly flags: number;
  }) {
    const params = new Int32Array(ioUringParams.size / 4);
    params[ioUringParams.cqEntries / 4] = options.outcomes;
    params[ioUringParams.flags / 4] = options.flags;
    const at = addressOf(params);
    this.fd = this.#libc.ioUringSetup(SYS_io_uring_setup, options.requests, at);
    if (this.fd < 0) throw errorOf(errno(), "io_uring_setup");
    const features = param(params, ioUringParams.features);
    if ((features & IORING_FEAT_EXT_ARG) === 0) {
      this.#libc.close(this.fd);
      throw new Error("io_uring of this kernel cannot wait for a limited time");
    }
    const noIowait = (features & IORING_FEAT_NO_IOWAIT) === 0 ? 0 : IORING_ENTER_NO_IOWAIT;
    this.#waitFlags = IORING_ENTER_GETEVENTS | IORING_ENTER_EXT_ARG | noIowait;
    this.#requestCount = param(params, ioUringParams.sqEntries);
    const { sqOff, cqOff } = ioUringParams;
    const slots = param(params, sqOff + ioSqringOffsets.array) / 4;
    this.#requestTailAt = param(params, sqOff + ioSqringOffsets.tail) / 4;
    this.#requestFlagsAt = param(params, sqOff + ioSqringOffsets.flags) / 4;
    this.#outcomeHeadAt = param(params, cqOff + ioCqringOffsets.head) / 4;
    this.#outcomeTailAt = param(params, cqOff + ioCqringOffsets.tail) / 4;
    this.#outcomesAt = param(params, cqOff + ioCqringOffsets.cqes) / 4;
    const outcomes = param(params, ioUringParams.cqEntries);
    const size = 4 * Math.max(slots + this.#requestCount, this.#outcomesAt + outcomes * CQE_WORDS);
    this.#queues = this.#map(size, 0);
    this.#requests = this.#map(this.#requestCount * ioUringSqe.size, IORING_OFF_SQES);
    this.#requestMask = this.#word(param(params, sqOff + ioSqringOffsets.ringMask) / 4);
    this.#outcomeMask = this.#word(param(params, cqOff + ioCqringOffsets.ringMask) / 4);
    this.#tail = this.#word(this.#requestTailAt);
    this.#head = this.#word(this.#outcomeHeadAt);
    this.#outcomeTail = this.#head;
    for (let index = 0; index < this.#requestCount; index++) this.#queues[slots + index] = index;

    const timeAt = addressOf(this.#waitTime);
    this.#waitArgument[ioUringGeteventsArg.sigmaskSize / 4] = 8;
    this.#waitArgument[ioUringGeteventsArg.ts / 4] = lowHalf(timeAt);
    this.#waitArgument[ioUringGeteventsArg.ts / 4 + 1] = highHalf(timeAt);
    this.#waitArgumentAt = addressOf(this.#waitArgument);
  }

  #map(size: number, offset: number): Int32Array {
    return new Int32Array(mapMemory(size, MAP_SHARED_POPULATE, this.fd, offset).bytes.buffer);
  }

  #word(at: number): number {
    return this.#queues[at] as number;
  }

  /**
   * Writes one request. `operation` may include `modifiers`. `address` and `length` are its memory, which
   * must stay valid until the result. `subject` and `kind` are returned with the result.
   */
  request(
    operation: number,
    fd: number,
    address: number,
    length: number,
    operationFlags: number,
    subject: number,
    kind: number,
    offset = 0,
  ): void {
    if (this.#unsubmitted === this.#requestCount) this.submit();
    if (this.#unsubmitted === this.#requestCount) {
      const again = () =>
        this.request(operation, fd, address, length, operationFlags, subject, kind, offset);
      this.#postponed.push(again);
      return;
    }
    const requests = this.#requests;
    const at = (this.#tail & this.#requestMask) * SQE_WORDS;
    requests[at] = operation;
    requests[at + 1] = fd;
    requests[at + 2] = offset;
    requests[at + 3] = 0;
    requests[at + 4] = lowHalf(address);
    requests[at + 5] = highHalf(address);
    requests[at + 6] = length;
    requests[at + 7] = operationFlags;
    requests[at + 8] = subject;
    requests[at + 9] = kind;
    requests[at + 10] = 0;
    requests[at + 11] = 0;
    this.#tail = (this.#tail + 1) | 0;
    this.#unsubmitted++;
  }

  /** Submits the written requests without waiting. */
  submit(): void {
    while (this.#unsubmitted > 0) {
      const error = this.#enter(0, 0, null, 0);
      if (error !== 0 && error !== EINTR) return;
    }
  }

  /** Submits the written requests, and waits until there is a result or until the time limit. */
  wait(limitMs: number): void {
    if (this.#postponed.length > 0) {
      this.submit();
      for (const request of this.#postponed.splice(0)) request();
    }
    if (limitMs !== this.#limitMs) this.#setLimit(limitMs);
    this.#enter(1, this.#waitFlags, this.#waitArgumentAt, ioUringGeteventsArg.size);
    this.#outcomeTail = Atomics.load(this.#queues, this.#outcomeTailAt);
  }

  #setLimit(limitMs: number): void {
    const seconds = Math.floor(limitMs / 1000);
    this.#waitTime[0] = seconds;
    this.#waitTime[2] = (limitMs - seconds * 1000) * 1e6;
    this.#limitMs = limitMs;
  }

  #enter(
    least: number,
    flags: number,
    argument: ReturnType<typeof addressOf> | null,
    argumentSize: number,
  ): number {
    this.#queues[this.#requestTailAt] = this.#tail; // the kernel reads it in this thread
    const taken = this.#libc.ioUringEnter(
      SYS_io_uring_enter,
      this.fd,
      this.#unsubmitted,
      least,
      flags,
      argument,
      argumentSize,
    );
    if (taken >= 0) {
      this.#unsubmitted -= taken;
      return 0;
    }
    // If requests were submitted their number is returned, even when the wait has failed.
    return errno();
  }

  /** Whether the kernel has taken all requests, and has found room for all results so far. */
  get isCaughtUp(): boolean {
    if (this.#unsubmitted > 0 || this.#postponed.length > 0) return false;
    return (this.#word(this.#requestFlagsAt) & IORING_SQ_CQ_OVERFLOW) === 0;
  }

  /** Calls `tell` for the last wait's results of one subject. They stay there for `forEachOutcome`. */
  forEachOutcomeOf(subject: number, tell: (kind: number) => void): void {
    const queues = this.#queues;
    const tail = this.#outcomeTail;
    for (let head = this.#head; head !== tail; head = (head + 1) | 0) {
      const at = this.#outcomesAt + (head & this.#outcomeMask) * CQE_WORDS;
      if (queues[at] === subject) tell(queues[at + 1] as number);
    }
  }

  /** Calls `tell` for all results of the last wait. */
  forEachOutcome(tell: OnOutcome): number {
    const queues = this.#queues;
    const tail = this.#outcomeTail;
    const count = (tail - this.#head) | 0;
    try {
      while (this.#head !== tail) {
        const at = this.#outcomesAt + (this.#head & this.#outcomeMask) * CQE_WORDS;
        this.#head = (this.#head + 1) | 0;
        const subject = queues[at] as number;
        const kind = queues[at + 1] as number;
        tell(subject, kind, queues[at + 2] as number, queues[at + 3] as number);
      }
    } finally {
      // An atomic store waits for all earlier ones, so there is one for all results.
      Atomics.store(queues, this.#outcomeHeadAt, this.#head);
    }
    return count;
  }

  /** Removes all present results. */
  dropOutcomes(): void {
    this.#head = Atomics.load(this.#queues, this.#outcomeTailAt);
    this.#outcomeTail = this.#head;
    Atomics.store(this.#queues, this.#outcomeHeadAt, this.#head);
  }

  /** io_uring_register(2). Returns 0 or the error number. */
  register(operation: number, argument: Int32Array): number {
    const at = addressOf(argument);
    const done = this.#libc.ioUringRegister(SYS_io_uring_register, this.fd, operation, at, 1);
    return done < 0 ? errno() : 0;
  }

  close(): void {
    this.#libc.close(this.fd);
  }
}

/** The flags and `ioprio` of a request, which are combined with its operation. */
export const modifiers = (flags: number, ioprio = 0): number => (flags << 8) | (ioprio << 16);

const param = (params: Int32Array, offset: number): number => params[offset / 4] as number;
