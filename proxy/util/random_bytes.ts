/** Random bytes for secrets. A request to the system serves many clients. */
const stock = new Uint8Array(4096);
let used = stock.length;

/** `count` is at most the size of the stock. */
export function randomBytes(count: number): Uint8Array {
  if (used + count > stock.length) {
    crypto.getRandomValues(stock);
    used = 0;
  }
  const bytes = new Uint8Array(count);
  for (let at = 0; at < count; at++) {
    bytes[at] = stock[used + at] as number;
    stock[used + at] = 0; // nobody else may learn them
  }
  used += count;
  return bytes;
}
