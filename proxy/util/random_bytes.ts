/** Random bytes for secrets, buffered to save system calls. */
const stock = new Uint8Array(4096);
let used = stock.length;

/** `count` must not exceed the buffer size. */
export function randomBytes(count: number): Uint8Array {
  if (used + count > stock.length) {
    crypto.getRandomValues(stock);
    used = 0;
  }
  const bytes = new Uint8Array(count);
  for (let at = 0; at < count; at++) {
    bytes[at] = stock[used + at] as number;
    stock[used + at] = 0; // do not retain secrets
  }
  used += count;
  return bytes;
}
