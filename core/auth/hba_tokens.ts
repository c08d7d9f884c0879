/**
 * Splits pool_hba.conf and pool_ident.conf into lines, fields and tokens. A field is a list of tokens. The
 * syntax has quotes, comments, `@file`, and lines that include other files.
 */

/** A quoted token is never a keyword: `"all"` is a database of that name. */
export type HbaToken = { readonly text: string; readonly quoted: boolean };
/** Tokens joined by commas. */
export type HbaField = readonly HbaToken[];
export type HbaLine = {
  /** The file with this line, which may be an included one. */
  readonly path: string;
  readonly number: number;
  readonly fields: readonly HbaField[];
};

/** A log message. A `fatal` one rejects the whole file. */
export type HbaMessage = {
  readonly message: string;
  readonly hint?: string | undefined;
  /** `line N of configuration file "F"`. */
  readonly context: string;
  readonly fatal: boolean;
};

/** The text of a file, or why it cannot be read (`No such file or directory`), with a hint. */
export type FileText =
  { readonly text: string } | { readonly reason: string; readonly hint?: string | undefined };
export type ReadFile = (path: string) => FileText;
/** Returns the directory entries, or the reason for failure. */
export type ListFiles = (path: string) => readonly string[] | { readonly reason: string };

const hbaLineSizeMax = 8191;
const hbaTokenSizeMax = 255;
/** Stops recursive includes. */
const hbaIncludeDepthMax = 10;

type Source = {
  readonly path: string;
  readonly readFile: ReadFile;
  readonly listFiles?: ListFiles | undefined;
  readonly messages: HbaMessage[];
  readonly depth: number;
};

/**
 * Splits a file into lines of fields, expanding includes. Errors are appended to `source.messages`.
 */
export function tokenizeHba(text: string, source: Source): readonly HbaLine[] {
  const { path } = source;
  const found: HbaLine[] = [];
  const lines = text.split(/\r\n?|\n/);
  for (let at = 0; at < lines.length; at++) {
    const number = at + 1;
    let line = lines[at] ?? "";
    while (line.endsWith("\\") && at + 1 < lines.length) line = line.slice(0, -1) + lines[++at];
    const fields = tokenizeLine(line, number, source);
    const inclusion = parseInclude(fields);
    if (inclusion !== undefined) found.push(...readIncluded(inclusion, number, source));
    else if (fields.length > 0) found.push({ path, number, fields });
  }
  return found;
}

type Inclusion = { readonly kind: string; readonly name: string };

/** An `include` line has exactly two fields, so that a map in pool_ident.conf may be called `include`. */
function parseInclude(fields: readonly HbaField[]): Inclusion | undefined {
  const [kind, name] = [fields[0]?.[0]?.text ?? "", fields[1]?.[0]?.text ?? ""];
  const isInclude = fields.length === 2 && /^include(?:_if_exists|_dir)?$/.test(kind);
  return isInclude ? { kind, name } : undefined;
}

function readIncluded({ kind, name }: Inclusion, line: number, source: Source): readonly HbaLine[] {
  const path = resolveSibling(source.path, name);
  const report = (reason: string, hint?: string, fatal = true) => {
    const message = fatal ? `could not open file "${path}": ${reason}` : reason;
    source.messages.push({ message, hint, context: hbaContext(source.path, line), fatal });
  };
  if (source.depth >= hbaIncludeDepthMax) {
    report("maximum nesting depth exceeded");
    return [];
  }
  const read = (each: string): readonly HbaLine[] => {
    const file = source.readFile(each);
    if ("text" in file) {
      return tokenizeHba(file.text, { ...source, path: each, depth: source.depth + 1 });
    }
    const isSkipped = kind === "include_if_exists" && file.reason === "No such file or directory";
    if (isSkipped) report(`skipping missing authentication file "${each}"`, undefined, false);
    else report(file.reason, file.hint);
    return [];
  };
  if (kind !== "include_dir") return read(path);
  const names = source.listFiles?.(path) ?? { reason: "No such file or directory" };
  if ("reason" in names) {
    report(names.reason);
    return [];
  }
  const confFiles = names.filter((each) => each.endsWith(".conf") && !each.startsWith("."));
  return confFiles.sort().flatMap((each) => read(`${path}/${each}`));
}

export const hbaContext = (path: string, line: number): string =>
  `line ${line} of configuration file "${path}"`;

function tokenizeLine(line: string, number: number, source: Source): readonly HbaField[] {
  const context = hbaContext(source.path, number);
  const report = (message: string, hint?: string) => {
    source.messages.push({ message, hint, context, fatal: true });
  };
  if (line.length > hbaLineSizeMax) {
    report("authentication file line too long");
    return [];
  }
  const messagesBefore = source.messages.length;
  const scanner = new LineScanner(line);
  const fields: HbaField[] = [];
  for (;;) {
    const tokens: HbaToken[] = [];
    let more = true;
    while (more) {
      const found = scanner.next();
      if (found === undefined) break;
      more = found.commaFollows;
      if (found.token.text.length > hbaTokenSizeMax) {
        const start = found.token.text.slice(0, hbaTokenSizeMax);
        report(`authentication file token too long, skipping: "${start}"`);
        return [];
      }
      tokens.push(...expand(found.token, source, report));
    }
    if (tokens.length > 0) fields.push(tokens);
    if (scanner.atEnd) break;
  }
  // Without the included file the fields are incomplete, and would cause a second error.
  return source.messages.length > messagesBefore ? [] : fields;
}

/** Expands `@name` to the tokens of that file. */
function expand(
  token: HbaToken,
  source: Source,
  report: (message: string, hint?: string) => void,
): readonly HbaToken[] {
  if (token.quoted || !token.text.startsWith("@") || token.text === "@") return [token];
  const path = resolveSibling(source.path, token.text.slice(1));
  const file: FileText =
    source.depth < hbaIncludeDepthMax
      ? source.readFile(path)
      : { reason: "maximum nesting depth exceeded" };
  if ("reason" in file) {
    report(
      `could not open secondary authentication file "${token.text}" as "${path}": ${file.reason}`,
      file.hint,
    );
    return [];
  }
  const lines = tokenizeHba(file.text, { ...source, path, depth: source.depth + 1 });
  return lines.flatMap((line) => line.fields.flat());
}

/** A relative path refers to the directory of the file that includes it. */
function resolveSibling(path: string, name: string): string {
  if (name.startsWith("/")) return name;
  return path.slice(0, path.lastIndexOf("/") + 1) + name;
}

/** Reads one line token by token. */
class LineScanner {
  readonly #line: string;
  #at = 0;

  constructor(line: string) {
    this.#line = line;
    this.#skipWhitespace();
  }

  /** Whether only whitespace or a comment remains. */
  get atEnd(): boolean {
    return this.#at >= this.#line.length || this.#line[this.#at] === "#";
  }

  /**
   * Returns the next token and whether a comma continues the field. A comma surrounded by
   * whitespace is ignored, as in PostgreSQL.
   */
  next(): { readonly token: HbaToken; readonly commaFollows: boolean } | undefined {
    while (!this.atEnd) {
      const quoted = this.#line[this.#at] === '"';
      const text = this.#readText();
      const commaFollows = this.#line[this.#at] === ",";
      if (commaFollows) this.#at++;
      this.#skipWhitespace();
      if (text !== "" || quoted) return { token: { text, quoted }, commaFollows };
    }
    return undefined;
  }

  #skipWhitespace(): void {
    while (isWhitespace(this.#line[this.#at])) this.#at++;
  }

  #readText(): string {
    let text = "";
    let inQuotes = false;
    for (; this.#at < this.#line.length; this.#at++) {
      const character = this.#line[this.#at] ?? "";
      if (!inQuotes && (isWhitespace(character) || character === "," || character === "#")) break;
      if (character !== '"') {
        text += character;
      } else if (inQuotes && this.#line[this.#at + 1] === '"') {
        text += '"';
        this.#at++;
      } else {
        inQuotes = !inQuotes;
      }
    }
    return text;
  }
}

/** Text copied from web pages may contain no-break spaces. */
const isWhitespace = (character: string | undefined): boolean =>
  character === " " || character === "\t" || character === "\r" || character === "\u00a0";
