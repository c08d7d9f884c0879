/**
 * Reads auth_hba_file and auth_ident_file in PgBouncer's dialect. PgBouncer skips the lines that it
 * does not support, so copying them would activate rules that were never in effect.
 */

import { maskOfBits, parseIpAsWritten } from "../../auth/ip.ts";
import { ConfigError } from "../../base/errors.ts";
import type { ConfigLocation, ReadFile } from "../conf_file.ts";
import { directoryOf, resolvePath } from "../path.ts";
import type { Source, TextFile } from "./source.ts";

/** The fields are in the syntax of pool_hba.conf. */
export type AccessRule = {
  readonly at: ConfigLocation;
  readonly type: string;
  readonly databases: string;
  readonly users: string;
  /** Empty for `local`. */
  readonly address: string;
  readonly method: string;
  readonly options: string;
};

export type Mapping = readonly [map: string, systemUser: string, user: string];

const TYPES = ["local", "host", "hostssl", "hostnossl"];
const METHODS = ["trust", "reject", "password", "md5", "scram-sha-256", "cert", "peer", "ldap"];
const INCLUDE_DEPTH_MAX = 10;

/** The line has no effect in PgBouncer. */
class IneffectiveLine extends Error {}

class Tokens {
  /** The text after the last token that was read. */
  rest: string;

  constructor(line: string) {
    this.rest = line.trim();
  }

  get atEnd(): boolean {
    return this.rest === "" || this.rest.startsWith("#");
  }

  /** Includes the quotes, if any. */
  next(): string {
    const token = /^(?:"(?:[^"]|"")*"|[^\s,#"]+)/.exec(this.rest)?.[0];
    if (token === undefined) throw new IneffectiveLine("a field is missing");
    this.rest = this.rest.slice(token.length).trimStart();
    return token;
  }

  list(): readonly string[] {
    const tokens = [this.next()];
    while (this.rest.startsWith(",")) {
      this.rest = this.rest.slice(1).trimStart();
      tokens.push(this.next());
    }
    return tokens;
  }

  oneOf(words: readonly string[]): string {
    const token = this.next();
    if (!words.includes(token)) throw unsupported(token);
    return token;
  }
}

const unsupported = (token: string) => new IneffectiveLine(`"${token}" is not supported`);

function parseLines<T>(
  { file, text }: TextFile,
  source: Source,
  parse: (tokens: Tokens, at: ConfigLocation) => T,
): readonly T[] {
  return text.split("\n").flatMap((line, index) => {
    const [tokens, at] = [new Tokens(line), { file, line: index + 1 }];
    try {
      const parsed = tokens.atEnd ? undefined : source.attempt(at, () => parse(tokens, at));
      return parsed === undefined ? [] : [parsed];
    } catch (error) {
      if (!(error instanceof IneffectiveLine)) throw error;
      source.warn(at, `line omitted, because it has no effect in PgBouncer: ${error.message}`);
      return [];
    }
  });
}

export const parseIdentFile = (file: TextFile, source: Source): readonly Mapping[] =>
  parseLines(file, source, (tokens): Mapping => {
    const mapping = [tokens.next(), literal(tokens.next()), literal(tokens.next())] as const;
    if (!tokens.atEnd) throw new IneffectiveLine("it has too many fields");
    return mapping;
  });

export function parseHbaFile(
  file: TextFile,
  mappings: readonly Mapping[],
  source: Source,
): readonly AccessRule[] {
  const mapOptions = new Set(mappings.map(([map]) => `map=${map}`));
  return parseLines(file, source, (tokens, at) => {
    const type = tokens.oneOf(TYPES);
    const databases = namesOf(tokens, [file.file], source.readFile).join(",");
    const users = usersOf(namesOf(tokens, [file.file], source.readFile));
    const address = type === "local" ? "" : addressOf(tokens);
    const method = tokens.oneOf(METHODS);
    const fields = { at, type, databases, users, address, method };
    if (method === "ldap") return { ...fields, options: tokens.rest };
    const map = tokens.atEnd ? "" : tokens.next();
    if (!tokens.atEnd || (map !== "" && !mapOptions.has(map)))
      throw new IneffectiveLine("the only valid option is a map of auth_ident_file");
    return { ...fields, options: method === "cert" || method === "peer" ? map : "" };
  });
}

/** Expands `@file`. `files` is the include stack, innermost first. */
function namesOf(
  tokens: Tokens,
  files: readonly [string, ...string[]],
  readFile: ReadFile,
): readonly string[] {
  const names = tokens.list().flatMap((token) => {
    if (/^(?:\+|samerole$|samegroup$)/.test(token)) throw unsupported(token);
    if (!token.startsWith("@")) return [literal(token)];
    const path = resolvePath(directoryOf(files[0]), token.slice(1));
    const text = files.length > INCLUDE_DEPTH_MAX ? undefined : readFile(path);
    if (text === undefined) {
      throw new ConfigError(`could not include file "${path}"`, {
        hint: "Check that it is readable and does not include itself.",
      });
    }
    const lines = (text.match(/[^\n]*\n|[^\n]+/g) ?? []).map((line) => new Tokens(line));
    if (lines.some(({ atEnd }) => atEnd))
      throw new IneffectiveLine(`"${path}" has a blank line or a comment line`);
    return lines.flatMap((line) => namesOf(line, [path, ...files], readFile));
  });
  if (names.length === 0 && files.length === 1) throw new IneffectiveLine("a name list is empty");
  return names;
}

/** PgBouncer recognizes the database keywords in the user field too. */
function usersOf(names: readonly string[]): string {
  if (names.includes("sameuser")) {
    throw new ConfigError('"sameuser" is not supported in the user field', {
      hint: "Write it in the database field.",
    });
  }
  const users = names.filter((name) => name !== "replication");
  if (users.length === 0) throw new IneffectiveLine("the user name replication needs quotes");
  return users.join(",");
}

/** Escapes what pgpool would read as a pattern, a group or a file. */
function literal(token: string): string {
  if (/^[\w.-]+$/.test(token)) return token;
  const text = token.startsWith('"') ? token.slice(1, -1) : token;
  return text.startsWith("/") ? `"/^${text.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&")}$"` : `"${text}"`;
}

function addressOf(tokens: Tokens): string {
  const token = tokens.next();
  if (token === "all") return token;
  const [, host = "", bits] = /^([^/]*)(?:\/(\d+))?$/.exec(token) ?? [];
  const address = parseStrictIp(host);
  if (address === undefined) throw unsupported(token);
  const netmask = bits === undefined ? tokens.next() : "";
  const mask = netmask ? parseStrictIp(netmask) : maskOfBits(Number(bits), address.length);
  if (mask?.length !== address.length) throw new IneffectiveLine("the mask is invalid");
  if (address.some((byte, index) => (byte & (mask[index] ?? 0)) !== byte))
    throw new IneffectiveLine(`"${token}" has bits set to the right of the mask`);
  return `${token} ${netmask}`.trimEnd();
}

/** As inet_pton: no abbreviated or octal IPv4 addresses, and no zone. */
const parseStrictIp = (text: string): Uint8Array | undefined =>
  /^(?:(?:0|[1-9]\d*)(?:\.(?:0|[1-9]\d*)){3}|[\da-f]*:[\da-f:.]+)$/i.test(text)
    ? parseIpAsWritten(text)
    : undefined;
