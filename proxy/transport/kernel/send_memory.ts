/**
 * The memory from which io_uring sends. A session's data are on JavaScript's heap, which the kernel cannot
 * read later, so they are copied here, together with those of other sessions in the same turn. A block is
 * used again when all of it was sent.
 */
import { type FixedMemory, fixedMemory } from "./libc.ts";

export const SEND_BLOCK_SIZE = 64 * 1024;

export class SendBlock {
  readonly memory: FixedMemory = fixedMemory(SEND_BLOCK_SIZE);
  readonly view = new DataView(this.memory.bytes.buffer);
  /** The number of pieces that were not sent yet, plus one while pieces may be added. */
  uses = 1;
  /** The offset of the next piece. */
  end = 0;
}

export class SendMemory {
  #block = new SendBlock();
  readonly #free: SendBlock[] = [];

  /** Reserves `size` bytes, which are the last ones before `end` in the returned block. */
  reserve(size: number): SendBlock {
    if (this.#block.end + size > SEND_BLOCK_SIZE) {
      const full = this.#block;
      this.#block = this.#free.pop() ?? new SendBlock();
      this.release(full);
    }
    const block = this.#block;
    block.end += size;
    block.uses++;
    return block;
  }

  copy(bytes: Uint8Array): SendBlock {
    const block = this.reserve(bytes.length);
    block.memory.bytes.set(bytes, block.end - bytes.length);
    return block;
  }

  /** One piece was sent. */
  release(block: SendBlock): void {
    block.uses--;
    if (block.uses === 0) {
      block.uses = 1;
      block.end = 0;
      this.#free.push(block);
    } else if (block.uses === 1 && block === this.#block) {
      block.end = 0; // the next turn uses the same memory, which is in the processor's cache
    }
  }
}
