/** Reads and writes pgpool_status and similar files. */

import {
  chmodSync,
  closeSync,
  existsSync,
  fsyncSync,
  openSync,
  readFileSync,
  renameSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { dirname } from "node:path";
import type { StatusStore } from "../../../proxy/failover/controller.ts";

/** Processes that share the file each need their own `tempPath`. */
export function statusStore(path: string, tempPath?: string, mode?: number): StatusStore {
  return {
    path,
    read: () => (existsSync(path) ? readFileSync(path) : undefined),
    write(text) {
      replaceFile(path, text, mode, tempPath);
      syncDirectory(dirname(path));
    },
    remove: () => rmSync(path, { force: true }),
  };
}

/** Makes a rename durable. Like PostgreSQL, it tolerates directories that cannot be synced. */
function syncDirectory(path: string): void {
  let directory: number | undefined;
  try {
    directory = openSync(path, "r");
    fsyncSync(directory);
  } catch (error) {
    const { code = "" } = error as NodeJS.ErrnoException;
    if (!["EACCES", "EBADF", "EINVAL"].includes(code)) throw error;
  } finally {
    if (directory !== undefined) closeSync(directory);
  }
}

export const noStatusStore: StatusStore = {
  path: "(none)",
  read: () => new Uint8Array(),
  write() {},
  remove() {},
};

/** Undefined where there is no such file. */
export function readText(path: string): string | undefined {
  try {
    return readFileSync(path, "utf8");
  } catch {
    return undefined; // the file is missing
  }
}

/** Replaces a file atomically, so that a full disk or a crash leaves the old contents. */
export function replaceFile(
  path: string,
  text: string,
  mode = 0o644,
  tempPath = `${path}.new`,
): void {
  try {
    // Remove it first: in a directory like /tmp it could be another user's symlink.
    rmSync(tempPath, { force: true });
    const file = openSync(tempPath, "wx", mode);
    try {
      writeFileSync(file, text);
      fsyncSync(file);
    } finally {
      closeSync(file);
    }
    chmodSync(tempPath, mode);
    renameSync(tempPath, path);
  } catch (error) {
    rmSync(tempPath, { force: true });
    throw error;
  }
}
