/** Random bytes for secrets, buffered to save system calls. */
const buffer = new Uint8Array(4096);
let used = buffer.length;

/** `count` must not exceed the buffer size. */
export function randomBytes(count: number): Uint8Array {
  if (used + count > buffer.length) {
    crypto.getRandomValues(buffer);
    used = 0;
  }
  const bytes = new Uint8Array(count);
  for (let at = 0; at < count; at++) {
    bytes[at] = buffer[used + at] as number;
    buffer[used + at] = 0; // do not retain secrets
  }
  used += count;
  return bytes;
}
