/**
 * Knows the memory into which the kernel receives. A chunk in it is overwritten soon after `onData`, whichever
 * connection it was given to for sending.
 */

const lent = new WeakSet<ArrayBufferLike>();

/** Chunks in this memory are only lent from now on. */
export function markAsLent(memory: Uint8Array): void {
  lent.add(memory.buffer);
}

export function isLent(bytes: Uint8Array): boolean {
  return lent.has(bytes.buffer);
}
