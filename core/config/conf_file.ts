/**
 * Parses the `name = value` lines of pgpool.conf. Accepts everything Pgpool-II accepts. Input that
 * it silently misreads, such as `5 min` or a doubled quote, is parsed as in PostgreSQL or rejected
 * with a line number.
 */

import { ConfigError, type ErrorOptions } from "../base/errors.ts";
import type { LogFields, LogSeverity } from "../base/ports.ts";
import { directoryOf, resolvePath } from "./path.ts";

/**
 * A file and 1-based line. If `line` is 0, `file` describes another origin, such as a command-line
 * option.
 */
export type ConfigLocation = { readonly file: string; readonly line: number };

/** The context line of a log message. */
export const contextOf = ({ file, line }: ConfigLocation): string =>
  line === 0 ? file : `line ${line} of configuration file "${file}"`;

/** One `name = value` and its location. */
export type Setting = ConfigLocation & {
  readonly name: string;
  /** The value without its quotes. An escaped quote (`''` or `\'`) is one quote. */
  readonly value: string;
};

/** A message about the configuration, which the caller logs when the log is open. */
export type ConfigMessage = {
  readonly severity: LogSeverity;
  readonly message: string;
} & LogFields;

/** The text of a file, or undefined when it cannot be read. */
export type ReadFile = (path: string) => string | undefined;

/** An error at a line of a configuration file. The messages match Pgpool-II's. */
export class ConfigFileError extends ConfigError {
  readonly file: string;
  readonly line: number;
  /** Undefined when the line names none. */
  readonly parameter: string | undefined;

  constructor(
    message: string,
    where: ConfigLocation & { readonly parameter?: string | undefined },
    options: ErrorOptions = {},
  ) {
    super(message, options);
    this.file = where.file;
    this.line = where.line;
    this.parameter = where.parameter;
  }
}

const INCLUDE_DEPTH_MAX = 10;

type ParsedFile = {
  /** In order of application, with includes expanded in place. */
  readonly settings: readonly Setting[];
  /** Parsing continues after an error so that all are reported together. */
  readonly configErrors: readonly ConfigFileError[];
  /** False when the file itself cannot be read. */
  readonly isRead: boolean;
};

/** Reads a file and those it includes. */
export function parseConfFile(file: string, readFile: ReadFile): ParsedFile {
  const settings: Setting[] = [];
  const configErrors: ConfigFileError[] = [];
  const text = readFile(file);
  if (text !== undefined) collect({ file, text, depth: 0 }, { readFile, settings, configErrors });
  return { settings, configErrors, isRead: text !== undefined };
}

/** The line that sets a parameter. @throws ConfigError for a value that the syntax cannot express */
export function formatSetting(name: string, value: string): string {
  const literal = /^(\d+|on|off)$/.test(value) ? value : `'${value.replaceAll("'", "''")}'`;
  const line = `${name} = ${literal}`;
  if (parseConfFile("", () => line).settings[0]?.value === value) return line;
  throw new ConfigError(`the value of "${name}" cannot be written to a configuration file`, {
    hint: "Remove line breaks, and backslashes before quotes.",
  });
}

type ParseState = {
  readonly readFile: ReadFile;
  readonly settings: Setting[];
  readonly configErrors: ConfigFileError[];
};

function collect(
  source: { readonly file: string; readonly text: string; readonly depth: number },
  state: ParseState,
): void {
  const { file, depth } = source;
  const lines = new LineReader(source.text);
  while (lines.toNextSetting()) {
    const { line } = lines;
    try {
      const { name, value } = lines.setting();
      if (name !== "include") state.settings.push({ name, value, file, line });
      else collect(includedFile(value, { file, line, depth }, state.readFile), state);
    } catch (error) {
      if (error instanceof ConfigFileError) state.configErrors.push(error);
      else if (error instanceof LineSyntaxError) {
        state.configErrors.push(syntaxError(error, { file, line, parameter: lines.parameter }));
      } else throw error;
      lines.skipLine();
    }
  }
}

function includedFile(
  name: string,
  from: ConfigLocation & { readonly depth: number },
  readFile: ReadFile,
) {
  const { file, line, depth } = from;
  if (depth === INCLUDE_DEPTH_MAX) {
    const message = `could not open configuration file "${name}": maximum nesting depth exceeded`;
    throw new ConfigFileError(message, { file, line });
  }
  const included = resolvePath(directoryOf(file), name);
  const text = readFile(included);
  if (text !== undefined) return { file: included, text, depth: depth + 1 };
  throw new ConfigFileError(`could not open configuration file: "${included}"`, { file, line });
}

/** The values of these parameters are never logged. */
const SECRET_NAME = /passw|passphrase|authkey/i;

class LineSyntaxError extends Error {
  readonly hint: string;

  constructor(cause: string, hint = quotesHint) {
    super(cause);
    this.hint = hint;
  }
}

const quotesHint =
  "Use name = value, with single quotes around a value that contains spaces or punctuation.";

const syntaxError = (
  cause: LineSyntaxError,
  where: ConfigLocation & { readonly parameter: string | undefined },
): ConfigFileError =>
  new ConfigFileError(`syntax error in configuration file "${where.file}"`, where, {
    detail: `parse error at line ${where.line}: ${cause.message}`,
    hint: cause.hint,
  });

// Text pasted from web pages may contain non-ASCII spaces and quotes.
const invisible = "\\u180e\\u200b-\\u200d\\u2060\\ufeff";
const typographic = "\u00ab\u00b4\u00bb\u2018-\u201f\u2039\u203a";
/** The last character is the DOS end-of-file marker. */
const space = `(?:[^\\S\\n]|[${invisible}\\x1a])`;

const WHITESPACE = new RegExp(`${space}*`, "y");
const COMMENT = /#[^\n]*/y;
/** As in Pgpool-II, non-ASCII letters may be part of names. */
const name = `[A-Za-z_\\u0080-\\uffff][\\w\\u0080-\\uffff]*`;
const WORD = new RegExp(`(?:(?!${space})[^\\n#='"])+`, "y");
const NAME = new RegExp(`^${name}$`);
const BARE = new RegExp(`(?:(?!${space}|[${typographic}])[\\w\\-+.:/*|@%,\\u0080-\\uffff])+`, "y");
const NEXT_SETTING = new RegExp(`${name}${space}*=|include(?:${space}|')`, "y");
const UNIT = new RegExp(`[A-Za-z]+(?=${space}|[#\\n]|$)`, "y");
const NUMBER = /^[-+]?\.?[0-9][\w.]*$/;

class LineReader {
  readonly #text: string;
  #at = 0;
  /** The current line, 1-based. */
  line = 1;
  /** The parameter on this line, as soon as it has been read. */
  parameter: string | undefined;

  constructor(text: string) {
    this.#text = text.replace(/\r\n?/g, "\n");
  }

  /** Skips whitespace, comments and newlines. Returns false at end of input. */
  toNextSetting(): boolean {
    while (this.#isLineDone()) {
      if (this.#at === this.#text.length) return false;
      this.#at += 1;
      this.line += 1;
    }
    return true;
  }

  skipLine(): void {
    const end = this.#text.indexOf("\n", this.#at);
    this.#at = end < 0 ? this.#text.length : end;
  }

  /** @throws LineSyntaxError */
  setting(): { readonly name: string; readonly value: string } {
    this.parameter = undefined;
    const name = this.#take(WORD);
    if (!NAME.test(name)) {
      const found = name === "" ? this.#text[this.#at] : name;
      throw new LineSyntaxError(`expected a parameter name, found ${excerpt(found)}`);
    }
    this.parameter = name;
    this.#take(WHITESPACE);
    const hasEquals = this.#text[this.#at] === "=";
    if (hasEquals) this.#at += 1;
    if (this.#isLineDone()) {
      if (hasEquals) return { name, value: "" };
      throw new LineSyntaxError(`${excerpt(name)} has no value`);
    }
    return { name, value: this.#value(name) };
  }

  #value(name: string): string {
    const first = this.#text[this.#at];
    if (first === "'" || first === '"') {
      const value = this.#quoted(name, first);
      if (!this.#isAtWhitespace()) this.#failOnTrailing(name);
      this.#expectEnd(name);
      return value;
    }
    const value = this.#take(BARE);
    if (value === "" || !this.#isAtWhitespace()) this.#failOnTrailing(name, value);
    this.#take(WHITESPACE);
    const unit = NUMBER.test(value) && !this.#isAt(NEXT_SETTING) ? this.#take(UNIT) : "";
    this.#expectEnd(name);
    return unit === "" ? value : `${value} ${unit}`;
  }

  /** After a value there may be a comment or, as in Pgpool-II, another setting. */
  #expectEnd(name: string): void {
    if (!this.#isLineDone() && !this.#isAt(NEXT_SETTING)) this.#failOnTrailing(name);
  }

  /** Always throws `LineSyntaxError`. `before` is the part of the value parsed so far. */
  #failOnTrailing(name: string, before = ""): never {
    const rest = this.#text.slice(this.#at).split("\n", 1)[0] ?? "";
    if (SECRET_NAME.test(name)) {
      throw new LineSyntaxError(`the value of "${name}" needs quotes, or has one too many`);
    }
    if (new RegExp(`^[${typographic}]`).test(rest)) {
      throw new LineSyntaxError(`the value of "${name}" has typographic quotes: ${excerpt(rest)}`);
    }
    const after = before === "" ? "" : ` after ${excerpt(before)}`;
    throw new LineSyntaxError(`${excerpt(rest)}${after} cannot be part of the value of "${name}"`);
  }

  /**
   * An embedded quote is doubled or backslash-escaped. Pgpool-II treats backslashes literally, so
   * an escaped quote closes the value if no later quote on the line does.
   */
  #quoted(name: string, quote: string): string {
    const start = this.#at + 1;
    let end = -1;
    for (let at = start; at < this.#text.length && this.#text[at] !== "\n"; at++) {
      if (this.#text[at] !== quote) continue;
      end = at;
      if (at > start && this.#text[at - 1] === "\\") continue;
      if (this.#text[at + 1] !== quote) break;
      at += 1;
    }
    if (end < 0) throw new LineSyntaxError(`the value of "${name}" has no closing quote`);
    this.#at = end + 1;
    const escaped = quote === "'" ? /\\'|''/g : /\\"|""/g;
    return this.#text.slice(start, end).replace(escaped, quote);
  }

  /** Skips whitespace and a comment. Returns true at end of line. */
  #isLineDone(): boolean {
    this.#take(WHITESPACE);
    this.#take(COMMENT);
    return this.#at === this.#text.length || this.#text[this.#at] === "\n";
  }

  #isAtWhitespace(): boolean {
    const next = this.#text[this.#at];
    return next === undefined || next === "\n" || next === "#" || this.#lengthOf(WHITESPACE) > 0;
  }

  #isAt(pattern: RegExp): boolean {
    return this.#lengthOf(pattern) > 0;
  }

  #take(pattern: RegExp): string {
    const length = this.#lengthOf(pattern);
    this.#at += length;
    return this.#text.slice(this.#at - length, this.#at);
  }

  #lengthOf(pattern: RegExp): number {
    pattern.lastIndex = this.#at;
    return pattern.exec(this.#text)?.[0].length ?? 0;
  }
}

const EXCERPT_MAX = 40;

/** Quotes input for a message, truncated and with invisible characters escaped. */
function excerpt(text = ""): string {
  const cut = text.length > EXCERPT_MAX ? `${text.slice(0, EXCERPT_MAX)}…` : text;
  const hidden = /(?! )[\p{Cc}\p{Cf}\p{Zs}]/gu;
  return `"${cut.replace(hidden, (character) => `\\x${character.charCodeAt(0).toString(16)}`)}"`;
}
