/** Blocking socket I/O. `deadlineMs` is a `performance.now()` timestamp. */
import { EINTR, MSG_DONTWAIT, MSG_NOSIGNAL, POLLIN, POLLOUT } from "./layout.ts";
import { addressOf, errno, libc } from "./libc.ts";

const BUFFER_SIZE = 64 * 1024;

/** Returns the unsent remainder, usually empty. */
export function sendBlocking(
  descriptor: number,
  bytes: Uint8Array,
  deadlineMs: number,
): Uint8Array {
  let rest = bytes;
  while (rest.length > 0) {
    if (!isReady(descriptor, POLLOUT, deadlineMs)) return rest;
    const flags = MSG_DONTWAIT | MSG_NOSIGNAL;
    const sent = libc().send(descriptor, addressOf(rest), rest.length, flags);
    if (sent < 0) return rest;
    rest = rest.subarray(sent);
  }
  return rest;
}

/** Undefined on timeout or close. */
export function receiveBlocking(descriptor: number, deadlineMs: number): Uint8Array | undefined {
  if (!isReady(descriptor, POLLIN, deadlineMs)) return undefined;
  const buffer = new Uint8Array(BUFFER_SIZE);
  const length = libc().recv(descriptor, addressOf(buffer), buffer.length, MSG_DONTWAIT);
  return length > 0 ? buffer.subarray(0, length) : undefined;
}

/** Whether a write would return immediately, even if with an error. */
export const isWritable = (descriptor: number): boolean => isReady(descriptor, POLLOUT, 0);

/**
 * Waits with poll(2). A struct pollfd has the descriptor, the requested events, and those that occurred.
 */
function isReady(descriptor: number, events: number, deadlineMs: number): boolean {
  const pollfd = new Int32Array([descriptor, events]);
  for (;;) {
    const timeoutMs = Math.max(0, Math.ceil(deadlineMs - performance.now()));
    const ready = libc().poll(addressOf(pollfd), 1, timeoutMs);
    if (ready >= 0 || errno() !== EINTR) return ready === 1;
  }
}
