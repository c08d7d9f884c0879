/**
 * Replaces the cluster's files with a complete, staged copy. The control file is removed first and
 * installed last, so that no server starts on a mixture. After a crash, the journal resumes the swap.
 */
import { existsSync, renameSync } from "node:fs";
import { dirname, join } from "node:path";
import { CONTROL_FILE } from "./data_directory.ts";
import { copyDurably, moveEntries, remove, sync } from "./files.ts";
import type { RejoinOptions } from "./job.ts";
import type { JournalRecord, Swap } from "./journal.ts";
import { removeClusterFiles, STAGING } from "./layout.ts";
import { isRunning } from "./server.ts";

type Target = Pick<RejoinOptions, "directory" | "journal">;

/** Where the copy of `location` is built: "data", "wal" or a tablespace's OID. */
export const staged = (location: string, name: string): string => join(location, STAGING, name);

const stagedControlFile = (directory: string) => staged(directory, "pg_control");

/** Records the swap. From then on, the staged directories must be kept until it has finished. */
export function beginSwap(
  { directory, journal }: Target,
  systemIdentifier: string,
  { major, moves }: Omit<Swap, "step">,
): void {
  const control = join(staged(directory, "data"), CONTROL_FILE);
  renameSync(control, stagedControlFile(directory));
  for (const path of [dirname(control), ...moves.map(({ from }) => dirname(from))]) sync(path);
  journal.beginSwap(systemIdentifier, { step: "remove", major, moves });
}

/** Finishes the recorded swap, if there is one and its copy still exists. It needs no primary. */
export function resumeSwap(target: Target): void {
  const record = target.journal.pending();
  if (record?.swap === undefined || isRunning(target.directory)) return;
  const { moves } = record.swap;
  const paths = [stagedControlFile(target.directory), ...moves.map(({ from }) => from)];
  if (paths.every((path) => existsSync(path))) finishSwap(target, record, record.swap);
}

function finishSwap({ directory, journal }: Target, record: JournalRecord, swap: Swap): void {
  const control = join(directory, CONTROL_FILE);
  if (swap.step === "remove") {
    remove(control);
    if (existsSync(dirname(control))) sync(dirname(control));
    removeClusterFiles(directory, swap.major);
    journal.advanceSwap(record, { ...swap, step: "install" });
  }
  for (const { from, to } of swap.moves) moveEntries(from, to);
  // Copied, so that the staged file is still there if a crash precedes the commit.
  copyDurably(stagedControlFile(directory), control);
  journal.commit();
  for (const { from } of swap.moves) remove(dirname(from));
}
