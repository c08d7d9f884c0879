/** Parses and formats LSNs in PostgreSQL's notation. */

/** Converts "X/Y" to a byte position; undefined if invalid. */
export function parseLsn(text: string | null | undefined): bigint | undefined {
  const match = /^([0-9A-F]+)\/([0-9A-F]+)$/i.exec(text ?? "");
  if (match === null) return undefined;
  return (BigInt(`0x${match[1]}`) << 32n) + BigInt(`0x${match[2]}`);
}

export const formatLsn = (lsn: bigint): string =>
  `${(lsn >> 32n).toString(16)}/${(lsn & 0xffff_ffffn).toString(16)}`.toUpperCase();

export const WAL_PAGE_BYTES = 8192n;

/** WAL is flushed and sent up to the end of a record or of a page. A record can span 1 GB of pages. */
export const mayBeInsideRecord = (lsn: bigint): boolean => lsn % WAL_PAGE_BYTES === 0n;
