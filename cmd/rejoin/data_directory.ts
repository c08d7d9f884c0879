/** Reads the control file and the WAL of a data directory. Changes nothing. */
import { closeSync, existsSync, openSync, readSync } from "node:fs";
import { join } from "node:path";
import {
  parseHistory,
  RejoinFailed,
  segmentStart,
  type Target,
  type WalScan,
} from "../../core/failover/recovery/rejoin.ts";
import { formatLsn, parseLsn } from "../../core/failover/servers/lsn.ts";
import type { WalPosition } from "../../core/failover/servers/timeline.ts";
import { entriesOf, readOptional } from "./files.ts";
import { errorOutput, type Programs } from "./programs.ts";

export const CONTROL_FILE = "global/pg_control";
/** In pg_waldump's output. The end of crash recovery writes one too. */
export const SHUTDOWN_RECORD = /^rmgr: XLOG .* desc: CHECKPOINT_SHUTDOWN/;

type Segment = WalPosition & { readonly path: string };

export type DataDirectory = Target & {
  readonly isShutDown: boolean;
  /** A base backup that has never been started. */
  readonly isBackup: boolean;
  /** pg_rewind requires wal_log_hints or data checksums. */
  readonly logsHints: boolean;
  readonly segmentSize: bigint;
  /** The segments that contain WAL, oldest first. */
  readonly segments: readonly Segment[];
};

export async function readDataDirectory(programs: Programs, path: string): Promise<DataDirectory> {
  if (!existsSync(join(path, CONTROL_FILE))) {
    throw new RejoinFailed(`directory "${path}" is not empty and is not a data directory`, {
      hint: "Specify the server's data_directory, or an empty directory.",
    });
  }
  const lines = await programs.run("pg_controldata", ["-D", path]);
  const field = (label: string): string => {
    const line = lines.find((each) => each.startsWith(`${label}:`));
    if (line === undefined) throw new RejoinFailed(`pg_controldata did not report "${label}"`);
    return line.slice(label.length + 1).trim();
  };
  const segmentSize = BigInt(field("Bytes per WAL segment"));
  const segments = listSegments(join(path, "pg_wal"), segmentSize);
  // The control file shows a new timeline only after the next checkpoint.
  const timeline = Math.max(
    Number(field("Latest checkpoint's TimeLineID")),
    Number(field("Min recovery ending loc's timeline")),
    segments.at(-1)?.timeline ?? 0,
  );
  const historyFile = `${timeline.toString(16).toUpperCase().padStart(8, "0")}.history`;
  const state = field("Database cluster state");
  const isBackup =
    existsSync(join(path, "backup_label")) && !existsSync(join(path, "postmaster.pid"));
  return {
    systemIdentifier: field("Database system identifier"),
    history: parseHistory(timeline, readOptional(join(path, "pg_wal", historyFile))),
    // standby.signal proves nothing, since a running primary ignores it.
    isStandby: isBackup || state === "in archive recovery" || state === "shut down in recovery",
    isShutDown: state.startsWith("shut down"),
    isBackup,
    logsHints:
      field("wal_log_hints setting") === "on" || field("Data page checksum version") !== "0",
    checkpoint: parseLsn(field("Latest checkpoint location")) ?? 0n,
    minRecoveryPoint: parseLsn(field("Minimum recovery ending location")) ?? 0n,
    segmentSize,
    segments,
  };
}

function listSegments(directory: string, size: bigint): readonly Segment[] {
  return entriesOf(directory)
    .filter((name) => /^[0-9A-F]{24}$/.test(name))
    .sort()
    .map((name) => ({
      path: join(directory, name),
      timeline: Number.parseInt(name.slice(0, 8), 16),
      lsn: segmentStart(name, size),
    }))
    .filter(({ path, lsn }) => existsSync(path) && pageAddress(path) === lsn);
}

/** xlp_pageaddr of a page. It does not match the position of a page that is recycled or preallocated. */
export function pageAddress(path: string, offset = 0): bigint | undefined {
  const header = new BigUint64Array(2);
  const file = openSync(path, "r");
  try {
    readSync(file, new Uint8Array(header.buffer), 0, header.byteLength, offset);
  } finally {
    closeSync(file);
  }
  return header[1];
}

export const segmentsAt = (data: DataDirectory, position: bigint): readonly Segment[] =>
  data.segments.filter(({ lsn }) => lsn <= position && position < lsn + data.segmentSize);

/** Counts the transactions that were committed or prepared after the fork. */
export async function scanWal(
  programs: Programs,
  data: DataDirectory,
  fork: WalPosition | undefined,
): Promise<WalScan> {
  let lastRecord: bigint | undefined;
  let lastSharedRecord: bigint | undefined;
  let commits = 0;
  let commitsAtShutdown = Number.POSITIVE_INFINITY;
  const isOnTimeline = ({ timeline }: Segment) => timeline === fork?.timeline;
  const first = fork && segmentsAt(data, fork.lsn).find(isOnTimeline);
  const last = data.segments.findLast(isOnTimeline);
  if (!fork || !first || !last) return { lastRecord, commits };
  const onLine = (line: string) => {
    lastRecord = parseLsn(/ lsn: ([^,]+),/.exec(line)?.[1]) ?? lastRecord;
    lastSharedRecord ??= parseLsn(/, prev ([^,]+),/.exec(line)?.[1]);
    if (SHUTDOWN_RECORD.test(line)) commitsAtShutdown = Math.min(commitsAtShutdown, commits);
    if (/^rmgr: Transaction .* desc: (COMMIT|PREPARE)/.test(line)) commits++;
  };
  try {
    await programs.run("pg_waldump", ["--start", formatLsn(fork.lsn), first.path, last.path], {
      onLine,
    });
  } catch (error) {
    const isEndOfWal = /error in WAL record|could not find a valid record/.test(errorOutput(error));
    if (!isEndOfWal) throw error;
  }
  return {
    lastRecord,
    lastSharedRecord,
    commits,
    hasCommitAfterRestart: commits > commitsAtShutdown,
  };
}
