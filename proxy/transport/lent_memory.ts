/**
 * Tracks the kernel's receive buffers. A chunk in one is overwritten soon after `onData`, even if
 * it was passed to another connection's `send`.
 */

const lent = new WeakSet<ArrayBufferLike>();

/** Chunks in this memory must be copied to be retained. */
export function markAsLent(memory: Uint8Array): void {
  lent.add(memory.buffer);
}

export function isLent(bytes: Uint8Array): boolean {
  return lent.has(bytes.buffer);
}
