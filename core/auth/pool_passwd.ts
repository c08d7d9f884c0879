/**
 * Reads and updates pool_passwd. The file is decoded as one character per byte, so any encoding
 * works. Fields may exceed Pgpool-II's 128 characters, which allows AES entries for long passwords.
 */
import { decodeConfText } from "../wire/conf_text.ts";
import { decodeText, encodeText } from "../wire/text.ts";
import { fromLatin1, latin1 } from "./bytes.ts";
import { parseStoredPassword, type StoredPassword } from "./password.ts";

/** A warning about a suspicious line. Never contains a password. */
type PasswordWarning = {
  readonly line: number;
  readonly message: string;
  readonly hint?: string | undefined;
};

/** A file may have thousands of bad lines. */
const WARNINGS_MAX = 20;

/**
 * Entries by user, parsed once per file change. A user's first entry with a password wins. There is
 * no comment syntax: `# x:y` is an entry for the user `# x`. As in Pgpool-II, the third and fourth
 * fields are ignored.
 */
export class PasswordEntries {
  readonly warnings: readonly PasswordWarning[];
  readonly #passwords = new Map<string, string>();

  constructor(file: Uint8Array) {
    const warnings: PasswordWarning[] = [];
    for (const [at, line] of linesOf(file).entries()) {
      const fields = entryFields(line);
      const [user = "", password = ""] = fields;
      const isFirst = !this.#passwords.has(user);
      if (password !== "" && isFirst) this.#passwords.set(user, password);
      if (line === "" || warnings.length >= WARNINGS_MAX) continue;
      const warning = isFirst ? lineWarning(line, fields) : duplicateEntry;
      if (warning !== undefined) warnings.push({ line: at + 1, ...warning });
    }
    this.warnings = warnings;
  }

  get size(): number {
    return this.#passwords.size;
  }

  find(user: string): StoredPassword | undefined {
    const password = this.#passwords.get(latin1(encodeText(user)));
    return password === undefined ? undefined : parseStoredPassword(password);
  }

  /** Skips lines that are meant as comments. */
  some(test: (password: StoredPassword) => boolean): boolean {
    return [...this.#passwords].some(
      ([user, password]) => !user.startsWith("#") && test(parseStoredPassword(password)),
    );
  }

  /** The first user with an AES entry; undefined when there is none. */
  get encryptedUser(): string | undefined {
    for (const [user, password] of this.#passwords) {
      if (password.startsWith("AES")) return decodeText(fromLatin1(user));
    }
    return undefined;
  }
}

/** Colons in a SCRAM verifier need no backslash, since the verifier is the last field. */
function entryFields(line: string): readonly string[] {
  const fields = line.includes("\\") ? splitFields(line) : line.split(":");
  const [user = "", password, ...others] = fields;
  return password?.startsWith("SCRAM-SHA-256$") ? [user, [password, ...others].join(":")] : fields;
}

/** Accepts both LF and CRLF. */
export const linesOf = (file: Uint8Array): readonly string[] =>
  textOf(file)
    .split("\n")
    .map((line) => (line.endsWith("\r") ? line.slice(0, -1) : line));

/** One character for each byte. A byte order mark is removed, and UTF-16 becomes UTF-8. */
function textOf(file: Uint8Array): string {
  const [first, second] = file;
  const isUtf16 = (first === 0xff && second === 0xfe) || (first === 0xfe && second === 0xff);
  const text = latin1(isUtf16 ? encodeText(decodeConfText(file)) : file);
  return text.startsWith(byteOrderMark) ? text.slice(byteOrderMark.length) : text;
}

const byteOrderMark = "\xef\xbb\xbf";

type Warning = Omit<PasswordWarning, "line">;

const duplicateEntry: Warning = {
  message: "duplicate user; the first entry is used",
  hint: "Remove one of the two lines.",
};

/**
 * Warns about a colon, backslash or trailing space in a cleartext password, which may not be read
 * as intended.
 */
export function clearPasswordWarning(
  line: string,
  { hasMoreFields }: { readonly hasMoreFields: boolean },
): Warning | undefined {
  if (hasMoreFields) {
    const hint = "Write \\: for a colon in a password.";
    return { message: "the password ends at its first colon", hint };
  }
  if (line.replace(/\\[\\:]/g, "").includes("\\")) {
    const hint = "Write \\\\ for a backslash in a password.";
    return {
      message: "a backslash escapes the next character and is not part of the password",
      hint,
    };
  }
  if (!/[ \t]$/.test(line)) return undefined;
  return {
    message: "the password has a trailing space",
    hint: "Remove the space unless it is intended.",
  };
}

function lineWarning(line: string, fields: readonly string[]): Warning | undefined {
  const [user = "", password] = fields;
  if (line.startsWith("#")) return undefined;
  if (password === undefined) {
    return { message: "missing colon; the line is ignored", hint: "Write user:password." };
  }
  if (password === "") {
    return { message: "missing password; the line is ignored", hint: "Write user:password." };
  }
  if (/^[ \t]|[ \t]$/.test(user)) {
    return {
      message: "the user name has a leading or trailing space",
      hint: "Remove the space unless it is intended.",
    };
  }
  const stored = parseStoredPassword(password);
  // An empty TEXT entry lists a user without a password, for the rule option known_user.
  if (stored.kind === "unusable" && password !== "TEXT") {
    return { message: "invalid password format", hint: RECREATE_HINT };
  }
  if (stored.kind === "md5" && !/^[0-9a-f]{32}$/.test(stored.hash)) {
    const message = "an md5 hash must have 32 lowercase hexadecimal digits";
    return { message, hint: RECREATE_HINT };
  }
  if (stored.kind !== "clear") return undefined;
  const warning = clearPasswordWarning(line, { hasMoreFields: fields.length > 2 });
  if (warning !== undefined) return warning;
  if (/^md5[0-9a-f]{16,}$/i.test(password)) {
    const message = "treated as a cleartext password, because an md5 hash has 32 digits";
    return { message, hint: RECREATE_HINT };
  }
  return undefined;
}

const RECREATE_HINT = "Recreate the entry with pg_enc -m or pg_md5 -m.";

/**
 * Returns the file with `user` set to `value`, given in stored form (`md5…`, `AES…`). Replaces the
 * user's first line or appends one. Unlike Pgpool-II's pg_md5 and pg_enc, this adds a missing final
 * newline first, and escapes `:` and `\` in the user name.
 */
export function updatePasswordFile(file: Uint8Array, user: string, value: string): Uint8Array {
  const wanted = latin1(encodeText(user));
  const entry = `${escapeField(wanted)}:${value}`;
  const lines = textOf(file).split("\n");
  const at = lines.findIndex((line) => line.includes(":") && splitFields(line)[0] === wanted);
  if (at >= 0) {
    lines[at] = entry;
    // The new entry always ends with a newline.
    if (at === lines.length - 1) lines.push("");
  } else if (lines.at(-1) === "") {
    lines.splice(-1, 1, entry, "");
  } else {
    lines.push(entry, "");
  }
  return fromLatin1(lines.join("\n"));
}

export const escapeField = (text: string): string => text.replace(/[:\\]/g, "\\$&");

/** Splits a line at its unescaped colons, and removes the backslashes. */
export function splitFields(line: string): string[] {
  const fields: string[] = [""];
  for (let at = 0; at < line.length; at++) {
    const character = line[at] ?? "";
    if (character === ":") {
      fields.push("");
      continue;
    }
    const literal = character === "\\" && at + 1 < line.length ? line[++at] : character;
    fields[fields.length - 1] += literal ?? "";
  }
  return fields;
}
