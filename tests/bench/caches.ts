/**
 * Flushes the CPU caches. In production the kernel, the servers and the clients run between two
 * steps of the proxy, and fill them with other data.
 */

/** Larger than the caches that belong to one core. */
const others = new Uint8Array(4 * 2 ** 20).fill(1);

export function flushCaches(): void {
  for (let at = 0; at < others.length; at += 64) others[at] = at;
}

/** Larger than the caches that several cores share, too. */
const many = new Uint8Array(64 * 2 ** 20);

/** Takes some milliseconds. Other programs change figures less after this than after `flushCaches`. */
export function flushAllCaches(): void {
  for (let at = 0; at < many.length; at += 64) many[at] = at;
}
