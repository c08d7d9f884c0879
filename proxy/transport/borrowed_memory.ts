/**
 * Tracks the kernel's receive buffers. A chunk in one is overwritten soon after `onData`, even if
 * it was passed to another connection's `send`.
 */

const borrowed = new WeakSet<ArrayBufferLike>();

/** Chunks in this memory must be copied to be retained. */
export function markAsBorrowed(memory: Uint8Array): void {
  borrowed.add(memory.buffer);
}

export function isBorrowed(bytes: Uint8Array): boolean {
  return borrowed.has(bytes.buffer);
}
