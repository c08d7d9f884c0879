/**
 * Records that a data directory is incomplete, and saves the server's own files while pg_rewind
 * overwrites them. It is stored elsewhere, because pg_rewind removes unknown files.
 */
import { Buffer } from "node:buffer";
import { existsSync, lstatSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { z } from "zod";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { findAccountSync } from "../cli/account.ts";
import { parsePid } from "../cli/pid_file.ts";
import { CONTROL_FILE } from "./data_directory.ts";
import {
  attempt,
  copyDurably,
  entriesOf,
  isInside,
  isWritable,
  makeDirectory,
  readOptional,
  remove,
  requireSpace,
  sizeOf,
  sync,
  writeDurably,
} from "./files.ts";
import { layoutOf, ownFiles } from "./layout.ts";
import { runsProgram } from "./server.ts";

const swapSchema = z.object({
  step: z.enum(["remove", "install"]),
  major: z.number(),
  /** The staged directories and their destinations. */
  moves: z.array(z.object({ from: z.string(), to: z.string() })),
});

const recordSchema = z.object({
  systemIdentifier: z.string(),
  /** The original control file, in base64. */
  control: z.string(),
  walDirectory: z.string().optional(),
  tablespaces: z.record(z.string(), z.string()),
  /** Absent if pg_rewind overwrites the data in place. */
  swap: swapSchema.optional(),
});

export type Swap = z.infer<typeof swapSchema>;
export type JournalRecord = z.infer<typeof recordSchema>;

/** Distinguishes our base backup from one that an operator restored after an interrupted run. */
export const BACKUP_LABEL = "pgpool rejoin";
const OWN_LABEL = new RegExp(`^(BACKUP METHOD: pg_rewind|LABEL: ${BACKUP_LABEL})$`, "m");

export class Journal {
  /** For discarded WAL. It outlives the journal. */
  readonly walDirectory: string;
  readonly #directory: string;
  readonly #path: string;
  readonly #recordFile: string;
  readonly #files: string;

  /** Locks the data directory against another run until `close`. */
  constructor(directory: string) {
    this.#directory = directory;
    this.#path = journalPath(directory);
    this.walDirectory = `${this.#path}_wal`;
    this.#recordFile = join(this.#path, "record.json");
    this.#files = join(this.#path, "files");
    makeDirectory(this.#path, 0o700);
    const lock = join(this.#path, "pid");
    const pid = parsePid(readOptional(lock));
    if (pid !== undefined && pid !== process.pid && runsProgram(pid, /rejoin/)) {
      throw new RejoinFailed(`another pgpool rejoin (PID ${pid}) is using "${directory}"`);
    }
    writeFileSync(lock, `${process.pid}\n`);
  }

  /** The record of an interrupted run, unless the directory has been used or restored since. */
  pending(): JournalRecord | undefined {
    const record = this.#read();
    if (record === undefined) return undefined;
    const identifier = systemIdentifierOf(this.#control());
    if (identifier !== undefined && identifier !== record.systemIdentifier) return undefined;
    // backup_label is always written before the control file.
    const hasOwnLabel = OWN_LABEL.test(readOptional(join(this.#directory, "backup_label")));
    return hasOwnLabel || ["", record.control].includes(this.#control()) ? record : undefined;
  }

  /** Drops a record that is not pending. Returns where its saved files, perhaps the only copy, now are. */
  abandon(): string | undefined {
    const hasFiles = existsSync(this.#recordFile) && entriesOf(this.#files).length > 0;
    const path = `${this.#path}.${Date.now()}`;
    if (hasFiles) renameSync(this.#files, path);
    this.commit();
    return hasFiles ? path : undefined;
  }

  beginRewind(systemIdentifier: string, major: number): JournalRecord {
    this.commit();
    const paths = ownFiles(this.#directory, major);
    requireSpace(paths.map((path) => [this.#path, sizeOf(join(this.#directory, path))]));
    for (const path of paths) copyDurably(join(this.#directory, path), join(this.#files, path));
    return this.#write(this.#describe(systemIdentifier));
  }

  beginSwap(systemIdentifier: string, swap: Swap): JournalRecord {
    return this.#write({ ...this.#describe(systemIdentifier), swap });
  }

  advanceSwap(record: JournalRecord, swap: Swap): void {
    this.#write({ ...record, swap });
  }

  /** Replaces the primary's files with the saved ones. */
  restoreFiles({ tablespaces }: JournalRecord, major: number): void {
    for (const path of ownFiles(this.#files, major)) {
      // pg_rewind removes the link of a tablespace that the primary lacks.
      const [, oid = "", rest = ""] = /^pg_tblspc\/(\d+)\/(.*)/s.exec(path) ?? [];
      const location = tablespaces[oid];
      const target = location === undefined ? join(this.#directory, path) : join(location, rest);
      attempt(() => remove(target), "EBUSY"); // a mount point
      copyDurably(join(this.#files, path), target);
    }
  }

  /** Whether the server had this own file before pg_rewind ran. */
  hasSaved(path: string): boolean {
    return lstatSync(join(this.#files, path), { throwIfNoEntry: false }) !== undefined;
  }

  commit(): void {
    remove(this.#recordFile);
    sync(this.#path);
    remove(this.#files);
  }

  close(): void {
    remove(existsSync(this.#recordFile) ? join(this.#path, "pid") : this.#path);
  }

  #read(): JournalRecord | undefined {
    if (!existsSync(this.#recordFile)) return undefined;
    return recordSchema.parse(JSON.parse(readOptional(this.#recordFile)));
  }

  #write(record: JournalRecord): JournalRecord {
    writeDurably(this.#recordFile, JSON.stringify(record));
    return record;
  }

  #describe(systemIdentifier: string): JournalRecord {
    return { systemIdentifier, control: this.#control(), ...layoutOf(this.#directory) };
  }

  #control(): string {
    const path = join(this.#directory, CONTROL_FILE);
    return existsSync(path) ? readFileSync(path, "base64") : "";
  }
}

/** The first field of a control file. pg_controldata would reject a partly copied one. */
function systemIdentifierOf(base64: string): string | undefined {
  const { buffer } = Uint8Array.from(Buffer.from(base64, "base64"));
  if (buffer.byteLength < BigUint64Array.BYTES_PER_ELEMENT) return undefined;
  return String(new BigUint64Array(buffer, 0, 1)[0]);
}

/** The parent of a mount point is usually not writable. */
function journalPath(directory: string): string {
  const sibling = `${directory}.pgpool_rejoin`;
  const home = findAccountSync()?.home ?? "/";
  const paths = [sibling, join(home, `.pgpool_rejoin${encodeURIComponent(directory)}`)].filter(
    (path) => !isInside(path, directory),
  );
  const path =
    paths.find((each) => existsSync(each)) ?? paths.find((each) => isWritable(dirname(each)));
  if (path === undefined) {
    throw new RejoinFailed(`could not create directory "${sibling}": permission denied`, {
      hint: "The owner of the data directory needs write access to its parent or to a home directory.",
    });
  }
  // Its contents become the server's configuration.
  if (existsSync(path) && lstatSync(path).uid !== process.geteuid?.()) {
    throw new RejoinFailed(`directory "${path}" belongs to another user`);
  }
  return path;
}
