/** The files that pg_md5 and pg_enc read and write: pool_passwd, key files, lists of passwords. */
import {
  closeSync,
  constants,
  existsSync,
  fchmodSync,
  fchownSync,
  ftruncateSync,
  openSync,
  readFileSync,
  statSync,
  writeSync,
} from "node:fs";
import { resolve } from "node:path";
import { keyFileWarning, keyTextOfFile } from "../../core/auth/pool_key.ts";
import { updatePasswordFile } from "../../core/auth/pool_passwd.ts";
import { examineConfig, readLines } from "../../core/config/load.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import { AUTHENTICATION_BODY_SIZE_MAX } from "../../core/wire/frame.ts";
import { CommandFailure } from "../cli/failure.ts";
import { configSource } from "../cli/load_config.ts";

/** In bytes. */
export const userSizeMax = 128;
/** PostgreSQL's limit, in bytes. */
export const passwordSizeMax = AUTHENTICATION_BODY_SIZE_MAX - 1;

/**
 * The pool_passwd path set in `configFile`.
 *
 * @throws CommandFailure if the configuration is missing, ConfigError if it cannot be parsed
 */
export function passwordFileOf(configFile: string, warn: (text: string) => void): string {
  const file = resolve(configFile);
  if (configSource(file).readFile(file) === undefined) {
    warn(`WARNING: pid ${process.pid}: could not open configuration file: "${configFile}"\n`);
    throw new CommandFailure("Unable to get configuration. Exiting...", { exitCode: 1 });
  }
  // Only an unparsed line can hide the parameter. Other files, such as pools_file, may be missing.
  const [syntaxError] = readLines(configSource(file)).configErrors;
  if (syntaxError !== undefined) throw syntaxError;
  const name = examineConfig(configSource(file)).config.pool_passwd;
  if (name === "") {
    throw new CommandFailure(`parameter "pool_passwd" is empty in "${configFile}"`, {
      hint: "Without a pool_passwd file no entry can be stored.",
      exitCode: 1,
    });
  }
  return resolvePath(directoryOf(file), name);
}

/**
 * Sets a user's entry in place, without ever emptying the file. A new file has mode 0600. If root
 * creates it, it gets the owner and group read access of `configFile`, because the service runs as
 * another user.
 */
export function writeEntry(path: string, user: string, value: string, configFile: string): void {
  const isNew = !existsSync(path);
  const file = openSync(path, constants.O_RDWR | constants.O_CREAT, 0o600);
  try {
    if (isNew && process.geteuid?.() === 0) copyPermissions(configFile, file);
    const before = readFileSync(file);
    const content = updatePasswordFile(before, user, value);
    try {
      overwrite(file, content);
    } catch (error) {
      overwrite(file, before); // on a full disk the old text still fits
      throw error;
    }
  } finally {
    closeSync(file);
  }
}

function overwrite(file: number, content: Uint8Array): void {
  for (let at = 0; at < content.length;) {
    at += writeSync(file, content, at, content.length - at, at);
  }
  ftruncateSync(file, content.length);
}

function copyPermissions(configFile: string, file: number): void {
  const { uid, gid, mode } = statSync(configFile);
  fchownSync(file, uid, gid);
  fchmodSync(file, 0o600 | (mode & 0o040));
}

/** Undefined if the key file is unusable. Group or world access only causes a warning. */
export function readKeyText(path: string, warn: (text: string) => void): Uint8Array | undefined {
  try {
    const stats = statSync(path);
    const warning = keyFileWarning(path, { isPlainFile: stats.isFile(), mode: stats.mode });
    if (warning !== undefined) warn(`WARNING: pid ${process.pid}: ${warning.message}\n`);
    return warning?.usable === false ? undefined : keyTextOfFile(readFileSync(path));
  } catch {
    return undefined; // the caller reports that there is no key
  }
}

/** One line of a file of `user:password` pairs. */
type PairLine =
  | { readonly kind: "pair"; readonly user: Uint8Array; readonly password: Uint8Array }
  | { readonly kind: "blank" }
  | { readonly kind: "invalid" }
  | { readonly kind: "too_long"; readonly what: "password" | "username" };

const colon = 0x3a;
const newline = 0x0a;
const carriageReturn = 0x0d;

/**
 * Parses `user:password` lines. The password starts after the first colon and may contain colons
 * and spaces. There are no comments. A byte order mark and CRLF line endings are accepted.
 */
export function readPairs(content: Uint8Array): readonly PairLine[] {
  const lines: PairLine[] = [];
  for (let start = hasByteOrderMark(content) ? 3 : 0; start < content.length;) {
    const found = content.indexOf(newline, start);
    const end = found === -1 ? content.length : found;
    const isWindows = end > start && content[end - 1] === carriageReturn;
    lines.push(readPair(content.subarray(start, isWindows ? end - 1 : end)));
    start = end + 1;
  }
  return lines;
}

const hasByteOrderMark = ([first, second, third]: Uint8Array): boolean =>
  first === 0xef && second === 0xbb && third === 0xbf;

function readPair(line: Uint8Array): PairLine {
  if (line.length === 0) return { kind: "blank" };
  const at = line.indexOf(colon);
  if (at < 0 || at === line.length - 1) return { kind: "invalid" };
  const [user, password] = [line.subarray(0, at), line.subarray(at + 1)];
  if (user.length > userSizeMax) return { kind: "too_long", what: "username" };
  if (password.length > passwordSizeMax) return { kind: "too_long", what: "password" };
  return { kind: "pair", user, password };
}

/** @throws CommandFailure with the message of Pgpool-II's programs */
export function readPairFile(path: string): readonly PairLine[] {
  try {
    return readPairs(readFileSync(path));
  } catch (error) {
    throw new CommandFailure(`failed to open input_file "${path}" (${reasonOf(error)})`, {
      exitCode: 1,
      cause: error,
    });
  }
}

/** The text of strerror(3) for the usual errors. */
function reasonOf(error: unknown): string {
  const code = error instanceof Error && "code" in error ? error.code : undefined;
  switch (code) {
    case "ENOENT":
      return "No such file or directory";
    case "EACCES":
      return "Permission denied";
    case "EISDIR":
      return "Is a directory";
    default:
      return error instanceof Error ? error.message : String(error);
  }
}
