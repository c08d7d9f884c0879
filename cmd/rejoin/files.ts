/** File operations that survive a crash, and checks for free space. */
import {
  accessSync,
  closeSync,
  constants,
  cpSync,
  existsSync,
  fsyncSync,
  lstatSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statfsSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";

/** Empty if the file does not exist. */
export const readOptional = (path: string): string =>
  existsSync(path) ? readFileSync(path, "utf8") : "";

/** Empty if the directory does not exist. */
export const entriesOf = (path: string): string[] => (existsSync(path) ? readdirSync(path) : []);

export const remove = (path: string): void => rmSync(path, { recursive: true, force: true });

export const isLink = (path: string): boolean =>
  lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink() === true;

export const isInside = (path: string, directory: string): boolean =>
  `${path}/`.startsWith(`${directory}/`);

export function isWritable(path: string): boolean {
  try {
    accessSync(path, constants.W_OK);
    return true;
  } catch {
    return false;
  }
}

/** Returns false if the operation fails with one of these error codes. */
export function attempt(operation: () => void, ...codes: readonly string[]): boolean {
  try {
    operation();
    return true;
  } catch (error) {
    if (error instanceof Error && "code" in error && codes.includes(String(error.code)))
      return false;
    throw error;
  }
}

export function sync(path: string): void {
  const file = openSync(path, "r");
  try {
    fsyncSync(file);
  } finally {
    closeSync(file);
  }
}

export function writeDurably(path: string, text: string): void {
  const temporary = `${path}.tmp`;
  // A data directory may allow group access.
  writeFileSync(temporary, text, { mode: lstatSync(dirname(path)).mode & 0o640 });
  sync(temporary);
  renameSync(temporary, path);
  sync(dirname(path));
}

export function makeDirectory(path: string, mode: number): void {
  if (existsSync(path)) return;
  makeDirectory(dirname(path), mode);
  mkdirSync(path, { mode });
  sync(dirname(path));
}

/** Copies a file or a tree. Links are not followed. */
export function copyDurably(from: string, to: string): void {
  makeDirectory(dirname(to), 0o700);
  const stat = lstatSync(from);
  if (stat.isDirectory()) {
    makeDirectory(to, stat.mode);
    for (const name of readdirSync(from)) copyDurably(join(from, name), join(to, name));
    return;
  }
  cpSync(from, to, { recursive: true, verbatimSymlinks: true, preserveTimestamps: true });
  if (!stat.isSymbolicLink()) sync(to);
  sync(dirname(to));
}

/** Moves the contents of one directory into another. It can be repeated after a crash. */
export function moveEntries(from: string, to: string): void {
  for (const name of readdirSync(from)) {
    const [source, target] = [join(from, name), join(to, name)];
    const isMerged = lstatSync(source).isDirectory() && existsSync(target);
    if (!isMerged && attempt(() => renameSync(source, target), "EXDEV")) continue;
    if (lstatSync(source).isDirectory()) {
      makeDirectory(target, lstatSync(source).mode);
      moveEntries(source, target);
    } else copyDurably(source, target);
  }
  sync(to);
}

export function sizeOf(path: string): number {
  const stat = lstatSync(path);
  if (!stat.isDirectory()) return stat.size;
  return readdirSync(path).reduce((sum, name) => sum + sizeOf(join(path, name)), 0);
}

/** The directory in which `path` would be created, or `path` if it exists. */
export const existingAncestor = (path: string): string =>
  existsSync(path) ? path : existingAncestor(dirname(path));

/** Adds up the needs of paths that share a file system. */
export function requireSpace(needs: readonly (readonly [path: string, bytes: number])[]): void {
  const deviceOf = (path: string) => statSync(existingAncestor(path)).dev;
  const megabytes = (bytes: number) => `${Math.ceil(bytes / 2 ** 20)} MB`;
  for (const [path] of needs) {
    const needed = needs
      .filter(([other]) => deviceOf(other) === deviceOf(path))
      .reduce((sum, [, bytes]) => sum + bytes, 0);
    const { bavail, bsize } = statfsSync(existingAncestor(path));
    if (needed <= bavail * bsize) continue;
    throw new RejoinFailed(`not enough free space for "${path}"`, {
      detail: `${megabytes(needed)} are needed, and ${megabytes(bavail * bsize)} are available.`,
      hint: "The old data is kept until the copy is complete. Free some space, or empty the data directory yourself.",
    });
  }
}
