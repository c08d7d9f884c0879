/** Truncates strings to a byte length, like Pgpool-II's fixed buffers. */

const encoder = new TextEncoder();

/** Returns at most `sizeMax` bytes of UTF-8 without splitting a character. */
export function truncateBytes(text: string, sizeMax: number): string {
  if (text.length * 3 <= sizeMax) return text;
  const { read } = encoder.encodeInto(text, new Uint8Array(sizeMax));
  return text.slice(0, read);
}
