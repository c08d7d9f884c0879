/**
 * Reads or writes several non-blocking sockets with one system call, io_submit(2). The kernel does the work on
 * sockets at once, so all results are there when the call returns. Where the call is refused,
 * each socket gets a system call of its own.
 */
import { type Pointer, toArrayBuffer } from "bun:ffi";
import {
  aioCalls,
  aioRing,
  type CpuArch,
  IOCB_CMD_PREAD,
  IOCB_CMD_PWRITE,
  iocb,
  ioEvent,
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
} from "./layout.ts";
import { addressOf, errno, fixedMemory, highHalf, libc, lowHalf } from "./libc.ts";

export const BATCH_MAX = 32;

const CALL_WORDS = iocb.size / 4;
const DESCRIPTOR = iocb.descriptor / 4;
const ADDRESS = iocb.address / 4;
const LENGTH = iocb.length / 4;
const POINTER_SIZE = 8;
const HEAD = aioRing.head / 4;

export class CallBatch {
  readonly #libc = libc();
  readonly #reads: boolean;
  readonly #submitCall: number;
  /** One struct iocb per call, followed by the pointer array for io_submit. */
  readonly #calls: Int32Array;
  readonly #listAt: Pointer;
  /** The AIO context, which is also the address of the completion ring. */
  readonly #context: Pointer;
  /** Undefined if AIO is unavailable. */
  readonly #ring: Int32Array | undefined;
  #count = 0;
  /** The byte count or negated errno of each call in the last batch. */
  readonly results = new Int32Array(BATCH_MAX);

  constructor(operation: "read" | "write", cpuArch: CpuArch) {
    const { setup, submit } = aioCalls[cpuArch];
    const memory = fixedMemory(BATCH_MAX * (iocb.size + POINTER_SIZE));
    this.#reads = operation === "read";
    this.#submitCall = submit;
    this.#calls = new Int32Array(memory.bytes.buffer);
    this.#listAt = (memory.address + BATCH_MAX * iocb.size) as Pointer;
    const view = new DataView(memory.bytes.buffer);
    for (let call = 0; call < BATCH_MAX; call++) {
      const at = call * iocb.size;
      view.setUint32(at + iocb.data, call, true);
      view.setUint16(at + iocb.opcode, this.#reads ? IOCB_CMD_PREAD : IOCB_CMD_PWRITE, true);
      const listed = BATCH_MAX * iocb.size + call * POINTER_SIZE;
      view.setBigUint64(listed, BigInt(memory.address + at), true);
    }
    this.#context = openContext(setup);
    this.#ring = ringOf(this.#context);
  }

  add(descriptor: number, address: number, length: number): void {
    const calls = this.#calls;
    const at = this.#count++ * CALL_WORDS;
    calls[at + DESCRIPTOR] = descriptor;
    calls[at + ADDRESS] = lowHalf(address);
    calls[at + ADDRESS + 1] = highHalf(address);
    calls[at + LENGTH] = length;
  }

  /** Executes the queued calls in order and fills `results`. */
  run(): void {
    const count = this.#count;
    this.#count = 0;
    const ring = this.#ring;
    // io_submit stops at the first call it rejects.
    const done = count > 1 && ring !== undefined ? this.#submit(count, ring) : 0;
    for (let call = done; call < count; call++) this.results[call] = this.#runSingle(call);
  }

  /** Returns the number of calls submitted. */
  #submit(count: number, ring: Int32Array): number {
    const done = this.#libc.ioSubmit(this.#submitCall, this.#context, count, this.#listAt);
    const entries = ring[aioRing.entries / 4] as number;
    let head = ring[HEAD] as number;
    for (let left = done; left > 0; left--) {
      const at = (aioRing.size + head * ioEvent.size) / 4;
      this.results[ring[at + ioEvent.data / 4] as number] = ring[at + ioEvent.result / 4] as number;
      head = head + 1 === entries ? 0 : head + 1;
    }
    ring[HEAD] = head;
    return Math.max(0, done);
  }

  #runSingle(call: number): number {
    const calls = this.#calls;
    const at = call * CALL_WORDS;
    const descriptor = calls[at + DESCRIPTOR] as number;
    const low = (calls[at + ADDRESS] as number) >>> 0;
    const address = ((calls[at + ADDRESS + 1] as number) * 2 ** 32 + low) as Pointer;
    const length = calls[at + LENGTH] as number;
    const result = this.#reads
      ? this.#libc.recv(descriptor, address, length, MSG_DONTWAIT)
      : this.#libc.send(descriptor, address, length, MSG_DONTWAIT | MSG_NOSIGNAL);
    return result >= 0 ? result : -errno();
  }
}

/** 0 when io_setup(2) fails, as when it is forbidden or `fs.aio-max-nr` is reached. */
function openContext(setup: number): Pointer {
  const context = new Int32Array(2);
  if (libc().ioSetup(setup, BATCH_MAX, addressOf(context)) !== 0) return 0 as Pointer;
  return Number(new BigUint64Array(context.buffer)[0]) as Pointer;
}

/**
 * Undefined unless the context is a real Linux AIO ring. Sandboxes such as gVisor only emulate the
 * calls.
 */
function ringOf(context: Pointer): Int32Array | undefined {
  if (context === 0) return undefined;
  const header = new Uint32Array(toArrayBuffer(context, 0, aioRing.size));
  const isKnown =
    header[aioRing.magic / 4] === RING_MAGIC && header[aioRing.incompatibleFeatures / 4] === 0;
  if (!isKnown) return undefined;
  const size = aioRing.size + (header[aioRing.entries / 4] as number) * ioEvent.size;
  return new Int32Array(toArrayBuffer(context, 0, size));
}

const RING_MAGIC = 0xa10a10a1;
