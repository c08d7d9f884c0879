/** Blocking socket I/O. `deadlineMs` is a `performance.now()` timestamp. */
import { EINTR, MSG_DONTWAIT, MSG_NOSIGNAL, POLLIN, POLLOUT } from "./layout.ts";
import { addressOf, errno, libc } from "./libc.ts";

const BUFFER_SIZE = 64 * 1024;

/** Returns the unsent remainder, usually empty. */
export function sendNow(descriptor: number, bytes: Uint8Array, untilMs: number): Uint8Array {
  let rest = bytes;
  while (rest.length > 0) {
    if (!isReady(descriptor, POLLOUT, untilMs)) return rest;
    const flags = MSG_DONTWAIT | MSG_NOSIGNAL;
    const sent = libc().send(descriptor, addressOf(rest), rest.length, flags);
    if (sent < 0) return rest;
    rest = rest.subarray(sent);
  }
  return rest;
}

/** Undefined on timeout or close. */
export function receiveNow(descriptor: number, untilMs: number): Uint8Array | undefined {
  if (!isReady(descriptor, POLLIN, untilMs)) return undefined;
  const buffer = new Uint8Array(BUFFER_SIZE);
  const length = libc().recv(descriptor, addressOf(buffer), buffer.length, MSG_DONTWAIT);
  return length > 0 ? buffer.subarray(0, length) : undefined;
}

/** Whether a write would return immediately, even if with an error. */
export const takesDataNow = (descriptor: number): boolean => isReady(descriptor, POLLOUT, 0);

/**
 * Waits with poll(2). A struct pollfd has the descriptor, the requested events, and those that occurred.
 */
function isReady(descriptor: number, events: number, untilMs: number): boolean {
  const wanted = new Int32Array([descriptor, events]);
  for (;;) {
    const limitMs = Math.max(0, Math.ceil(untilMs - performance.now()));
    const ready = libc().poll(addressOf(wanted), 1, limitMs);
    if (ready >= 0 || errno() !== EINTR) return ready === 1;
  }
}
