/** Finds the end of a stopped server's WAL. */
import { formatLsn, parseLsn, WAL_PAGE_BYTES } from "../../core/failover/servers/lsn.ts";
import { type DataDirectory, pageAddress, segmentsAt } from "./data_directory.ts";
import type { Programs } from "./programs.ts";

const PAGE_HEADER_BYTES_MAX = 40n;
const ALIGNMENT = 8n;

const roundUp = (value: bigint, unit: bigint): bigint => ((value + unit - 1n) / unit) * unit;

/** `length` excludes the headers of the pages that the record spans. */
export type WalRecord = {
  readonly lsn: bigint;
  readonly length: bigint;
  readonly isSwitch: boolean;
};

/** An upper bound that is exact unless the last record spans pages. Undefined if no record is readable. */
export async function findWalEnd(
  programs: Programs,
  data: DataDirectory,
): Promise<bigint | undefined> {
  const last = await findLastRecord(programs, data);
  return last && endOf(last, data);
}

export function endOf(last: WalRecord, data: DataDirectory): bigint {
  const end = last.lsn + roundUp(last.length, ALIGNMENT);
  if (last.isSwitch) return roundUp(end, data.segmentSize);
  const pagesCrossed = end / WAL_PAGE_BYTES - last.lsn / WAL_PAGE_BYTES;
  return end + pagesCrossed * PAGE_HEADER_BYTES_MAX;
}

/** The end of the last written page. It covers a partial record after `walEnd`. */
export function findLastPageEnd(data: DataDirectory, walEnd: bigint): bigint {
  for (let page = roundUp(walEnd, WAL_PAGE_BYTES); ; page += WAL_PAGE_BYTES) {
    const segment = segmentsAt(data, page).find(
      ({ timeline }) => timeline === data.history.timeline,
    );
    if (!segment || pageAddress(segment.path, Number(page - segment.lsn)) !== page) return page;
  }
}

export async function findLastRecord(
  programs: Programs,
  data: DataDirectory,
): Promise<WalRecord | undefined> {
  const isCurrent = ({ timeline }: { timeline: number }) => timeline === data.history.timeline;
  const segments = data.segments.filter(isCurrent);
  // The WAL since the checkpoint can be gigabytes.
  const recent = segments.at(-2)?.lsn ?? 0n;
  const start = recent > data.checkpoint ? recent : data.checkpoint;
  const [first, last] = [segmentsAt(data, start).find(isCurrent), segments.at(-1)];
  if (first === undefined || last === undefined) return undefined;
  let lastLine = "";
  const onLine = (line: string) => {
    if (line.startsWith("rmgr: ")) lastLine = line;
  };
  // pg_waldump reports the end of WAL as an error.
  await programs
    .run("pg_waldump", ["--start", formatLsn(start), first.path, last.path], { onLine })
    .catch(() => {});
  const [, length = "0", position] = /\/\s*(\d+), tx: .*? lsn: ([^,]+),/.exec(lastLine) ?? [];
  const lsn = parseLsn(position);
  if (lsn === undefined) return undefined;
  return { lsn, length: BigInt(length), isSwitch: /^rmgr: XLOG .* desc: SWITCH/.test(lastLine) };
}
