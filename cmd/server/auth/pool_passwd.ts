/** The server's pool_passwd and its key. The file is reloaded when it changes. */
import { existsSync, readFileSync, statSync, writeFileSync } from "node:fs";
import {
  type Credential,
  decryptStoredPassword,
  type StoredPassword,
} from "../../../core/auth/password.ts";
import {
  derivePoolKey,
  keyAnomaly,
  keyFileWarning,
  keyTextOfFile,
  type PoolKey,
} from "../../../core/auth/pool_key.ts";
import { PasswordEntries } from "../../../core/auth/pool_passwd.ts";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { passwordFileOf } from "../../../core/config/from_pgbouncer/userlist.ts";
import { truncationOf } from "../../../core/config/password_truncation.ts";
import { resourceErrorOf } from "../../../core/failover/servers/resource_errors.ts";
import { decodeConfText } from "../../../core/wire/conf_text.ts";
import { encodeText } from "../../../core/wire/text.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { fileVersion } from "./file_version.ts";

/** A file that has not changed for this long is no longer being written. */
const SETTLE_MS = 2000;

function hasSettled(path: string): boolean {
  try {
    return Math.abs(Date.now() - statSync(path).mtimeMs) >= SETTLE_MS;
  } catch {
    return true; // reading it reports the error
  }
}

/** @throws ConfigError if the file is unreadable, or looks truncated compared with `previous` */
function readPasswordFile(
  path: string,
  previous: Uint8Array,
  file: { readonly isAuthFile: boolean; readonly isSettled: boolean },
): Uint8Array {
  const failure = `could not read ${file.isAuthFile ? "auth_file" : "pool_passwd"} "${path}"`;
  let bytes: Uint8Array;
  try {
    bytes = readFileSync(path);
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    throw new ConfigError(`${failure}: ${reason}`, { hint, cause: error });
  }
  const truncation = truncationOf(bytes, previous, file);
  if (truncation === undefined) return bytes;
  throw new ConfigError(`${failure}: ${truncation}`, {
    hint: "The previous entries remain in use. If the file is complete, end it with a newline or reload pgpool.",
  });
}

const entryWarnings = (path: string, entries: PasswordEntries): ConfigMessage[] =>
  entries.warnings.map(({ line, message, hint }) => ({
    severity: "WARNING",
    message: `line ${line} of pool_passwd "${path}": ${message}`,
    hint,
  }));

type LoadedKey = {
  readonly key: PoolKey | undefined;
  /** Why there is no key. */
  readonly missing: string | undefined;
  /** Anything unusual in the key text that may explain a decryption failure. */
  readonly anomaly?: string | undefined;
  readonly messages: readonly ConfigMessage[];
};

export function readPoolKey(path: string): LoadedKey {
  const noKey = (missing: string, hint?: string): LoadedKey => ({
    key: undefined,
    missing,
    messages: hint === undefined ? [] : [{ severity: "WARNING", message: missing, hint }],
  });
  try {
    const stat = statSync(path);
    const warning = keyFileWarning(path, { isPlainFile: stat.isFile(), mode: stat.mode });
    const messages: ConfigMessage[] =
      warning === undefined ? [] : [{ severity: "WARNING", message: warning.message }];
    if (warning?.usable === false) return { key: undefined, missing: warning.message, messages };
    const text = keyTextOfFile(readFileSync(path));
    if (text === undefined) return noKey(`pool key file "${path}" is empty`);
    return { key: derivePoolKey(text), missing: undefined, anomaly: keyAnomaly(text), messages };
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    return noKey(`could not read pool key file "${path}": ${reason}`, hint);
  }
}

export class PasswordFile {
  readonly #pathOf: () => string;
  readonly #authFile: () => string | undefined;
  readonly #builtInText: () => string | undefined;
  #builtIn = noEntries;
  #log: Log | undefined;
  #key: LoadedKey = { key: undefined, missing: "there is no pool key file", messages: [] };
  #keyFile: string | undefined;
  #entries = noEntries;
  /** The source of `#entries`. */
  #bytes: Uint8Array = new Uint8Array();
  /** Why the file cannot be read. */
  #problem: string | undefined;
  /** Of the last file read. Undefined before the first read. */
  #version: string | undefined;

  /**
   * `builtIn` has further entries, for users that the file lacks. `authFile` names a file in
   * PgBouncer's format to read instead.
   */
  constructor(
    pathOf: () => string,
    builtIn = (): string | undefined => undefined,
    authFile = (): string | undefined => undefined,
  ) {
    this.#authFile = authFile;
    this.#builtInText = builtIn;
    this.#pathOf = pathOf;
  }

  /**
   * Reads both files, and creates an empty pool_passwd if it is missing. Warnings go to `log` now,
   * and to `refreshLog` after later changes.
   */
  open(log: Log, keyFile: string | undefined, refreshLog = log): void {
    this.#log = log;
    this.#keyFile = keyFile;
    this.#builtIn = new PasswordEntries(Buffer.from(this.#builtInText() ?? ""));
    if (keyFile !== undefined) this.#key = readPoolKey(keyFile);
    logMessages(log, this.#key.messages);
    const path = this.#pathOf();
    if (path !== "" && !existsSync(path)) create(path, log);
    this.#version = undefined;
    this.#problem = undefined;
    this.#entries = noEntries;
    this.#bytes = new Uint8Array();
    this.#refresh();
    this.#log = refreshLog;
  }

  /** Replaces the key until the next `open`. */
  useKey(key: PoolKey): void {
    this.#key = { key, missing: undefined, messages: [] };
  }

  /** Undefined when there is no key file. */
  get key(): PoolKey | undefined {
    return this.#key.key;
  }

  credentialOf(user: string): Credential | undefined {
    this.#refresh();
    const stored = this.#entries.find(user) ?? this.#builtIn.find(user);
    const credential = stored && this.#decrypt(stored);
    return credential?.kind === "undecryptable"
      ? { kind: "undecryptable", why: this.#decryptError() }
      : credential;
  }

  get hasUsableEntry(): boolean {
    return [this.#entries, this.#builtIn].some((entries) =>
      entries.some((stored) => ["clear", "md5", "scram"].includes(this.#decrypt(stored).kind)),
    );
  }

  /** Why the file could not be read at the last login. */
  get problem(): string | undefined {
    return this.#problem;
  }

  #decryptError(): string {
    const { missing, anomaly } = this.#key;
    if (missing !== undefined) return missing;
    const cause = anomaly === undefined ? "" : `: it ${anomaly}`;
    return `the key in "${this.#keyFile}" does not match the encryption key${cause}`;
  }

  /** The key file may have been rotated together with the entries. */
  #decrypt(stored: StoredPassword): Credential {
    const credential = decryptStoredPassword(stored, this.key);
    if (credential.kind !== "undecryptable" || this.#keyFile === undefined) return credential;
    return decryptStoredPassword(stored, readPoolKey(this.#keyFile).key);
  }

  /** Keeps the previous entries while the file is missing, unreadable or truncated. */
  #refresh(): void {
    const authFile = this.#authFile();
    const path = authFile ?? this.#pathOf();
    const version = fileVersion(path);
    if (version === this.#version) return;
    this.#version = version;
    const lastProblem = this.#problem;
    this.#problem = undefined;
    if (version === "" && this.#entries === noEntries) return;
    const file = { isAuthFile: authFile !== undefined, isSettled: hasSettled(path) };
    try {
      this.#bytes = readPasswordFile(path, this.#bytes, file);
      this.#entries = new PasswordEntries(
        authFile === undefined
          ? this.#bytes
          : encodeText(passwordFileOf(decodeConfText(this.#bytes))),
      );
      if (authFile !== undefined) return; // the converter reports its problems
      const messages = [...entryWarnings(path, this.#entries), ...this.#keyWarnings(path)];
      if (this.#log !== undefined) logMessages(this.#log, messages);
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      const retries = !file.isSettled || resourceErrorOf(error) !== undefined;
      if (retries) this.#version = undefined; // at the next login
      this.#problem = error.message;
      if (error.message !== lastProblem)
        this.#log?.write("WARNING", error.message, { hint: error.hint });
    }
  }

  /** Decrypts one entry as a test, since all are encrypted with the same key. */
  #keyWarnings(path: string): readonly ConfigMessage[] {
    const user = this.#entries.encryptedUser;
    const stored = user === undefined ? undefined : this.#entries.find(user);
    if (stored === undefined) return [];
    if (this.#decrypt(stored).kind !== "undecryptable") return [];
    return [
      {
        severity: "WARNING",
        message: `pool_passwd "${path}" has AES entries that cannot be decrypted`,
        detail: this.#decryptError(),
        hint: "Specify the key file with -k or PGPOOLKEYFILE.",
      },
    ];
  }
}

const noEntries = new PasswordEntries(new Uint8Array(0));

function create(path: string, log: Log): void {
  try {
    writeFileSync(path, "", { flag: "wx", mode: 0o600 });
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    log.write("WARNING", `could not create pool_passwd "${path}"`, { detail: reason, hint });
  }
}

function logMessages(log: Log, messages: readonly ConfigMessage[]): void {
  for (const { severity, message, ...fields } of messages) log.write(severity, message, fields);
}
