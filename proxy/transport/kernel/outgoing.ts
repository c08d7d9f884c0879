/**
 * The data of one send request of io_uring, in several pieces of memory. A piece is in a block of
 * `SendMemory`, or still in the buffer into which it was received.
 */
import { iovec, msghdr } from "./layout.ts";
import { highHalf, lowHalf } from "./libc.ts";
import type { ReceiveBuffers } from "./receive_buffers.ts";
import type { SendBlock, SendMemory } from "./send_memory.ts";

/** The most pieces in one request. */
export const PIECES_MAX = 64;

/** The block of a piece, or the number of its receive buffer. */
type Place = SendBlock | number;
type Piece = { readonly address: number; length: number; readonly place: Place };

/** Asks the kernel to send. */
export interface Sender {
  /** Submits a request for what is to be sent in this turn. */
  sendNext(): void;
  /** The kernel has not sent all of `outgoing` at once. `outcome` follows in the same turn. */
  notSent(outgoing: Outgoing): void;
  /** The result of a send request. */
  outcome(kind: number, result: number, flags: number): void;
}

export class Outgoing {
  /** The first piece. Nearly all requests have no other one, and need no further objects. */
  address = 0;
  #length = 0;
  #place: Place = 0;
  #others: Piece[] | undefined;
  /** The block that holds the list of pieces, while one request sends several. */
  #list: SendBlock | undefined;
  pieces = 0;
  bytes = 0;
  sender: Sender | undefined;

  add(address: number, length: number, place: Place): void {
    this.bytes += length;
    this.pieces++;
    if (this.pieces === 1) this.#begin(address, length, place);
    else {
      this.#others ??= [];
      this.#others.push({ address, length, place });
    }
  }

  /** Adds these bytes to the last piece if they lie just behind it. Returns whether they do. */
  extend(address: number, length: number, block: SendBlock): boolean {
    const last = this.pieces > 1 ? this.#others?.at(-1) : undefined;
    const end = last === undefined ? this.address + this.#length : last.address + last.length;
    if (end !== address || (last?.place ?? this.#place) !== block) return false;
    if (last === undefined) this.#length += length;
    else last.length += length;
    this.bytes += length;
    return true;
  }

  #begin(address: number, length: number, place: Place): void {
    this.address = address;
    this.#length = length;
    this.#place = place;
  }

  /** Writes a struct msghdr that names all pieces, and gives its address (sendmsg(2)). */
  listPieces(memory: SendMemory): number {
    const size = msghdr.size + this.pieces * iovec.size;
    const block = memory.reserve(size);
    this.#list = block;
    const at = block.end - size;
    const { view } = block;
    for (let offset = 0; offset < msghdr.size; offset += 4) view.setUint32(at + offset, 0, true);
    let entry = at + msghdr.size;
    setAddress(view, at + msghdr.iov, block.memory.address + entry);
    view.setUint32(at + msghdr.iovLength, this.pieces, true);
    setPiece(view, entry, this.address, this.#length);
    for (const { address, length } of this.#others ?? []) {
      entry += iovec.size;
      setPiece(view, entry, address, length);
    }
    return block.memory.address + at;
  }

  /** The kernel has sent the first `sent` bytes, whose memory can be used again. */
  sent(sent: number, memory: SendMemory, buffers: ReceiveBuffers): void {
    if (this.#list !== undefined) memory.release(this.#list);
    this.#list = undefined;
    this.bytes -= sent;
    let left = sent;
    while (this.pieces > 0 && this.#length <= left) {
      left -= this.#length;
      if (typeof this.#place === "number") buffers.release(this.#place);
      else memory.release(this.#place);
      this.pieces--;
      const next = this.pieces > 0 ? this.#others?.shift() : undefined;
      if (next !== undefined) this.#begin(next.address, next.length, next.place);
    }
    this.address += left;
    this.#length -= left;
  }
}

function setPiece(view: DataView, at: number, address: number, length: number): void {
  setAddress(view, at + iovec.base, address);
  setAddress(view, at + iovec.length, length);
}

function setAddress(view: DataView, at: number, address: number): void {
  view.setInt32(at, lowHalf(address), true);
  view.setInt32(at + 4, highHalf(address), true);
}
