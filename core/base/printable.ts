/** Formats client-supplied text for a terminal: one line, without escape sequences. */
export function printableLine(text: string, lengthMax = Number.POSITIVE_INFINITY): string {
  const line = text.replace(/[\s\p{Cc}]+/gu, " ");
  return line.length > lengthMax ? `${line.slice(0, lengthMax - 3)}...` : line;
}
