/** PgBouncer's INI syntax. Errors never quote a line or a value, which may contain a password. */

import { ConfigFileError, type ConfigLocation, type ReadFile, type Setting } from "../conf_file.ts";
import { directoryOf, resolvePath } from "../path.ts";

/** One `name = value` line. `section` is in lower case. */
export type IniSetting = Setting & { readonly section: string };

export type IniFile = {
  /** In file order, with includes expanded in place. */
  readonly settings: readonly IniSetting[];
  /** The sections that occur, including empty ones, with the index in `settings` of their last heading. */
  readonly sections: ReadonlyMap<string, number>;
  /** Parsing continues after an error so that all are reported together. */
  readonly configErrors: readonly ConfigFileError[];
  readonly isRead: boolean;
};

const INCLUDE_DEPTH_MAX = 10;
const HEADING = /^\[([\w\s-]*)\]\s*(?:[;#].*)?$/s;
/** PgBouncer documents double quotes around names, but implements single quotes. */
const ASSIGNMENT = /^(?:"((?:[^"]|"")+)"|'([^']+)'|([\p{L}\p{M}\p{N}_.*@$-]+))\s*=\s*(.*)$/su;

/** Reads a file and those it includes. Sections other than `allowed` are errors. */
export function parseIni(file: string, readFile: ReadFile, allowed: readonly string[]): IniFile {
  const settings: IniSetting[] = [];
  const sections = new Map<string, number>();
  const configErrors: ConfigFileError[] = [];
  const text = readFile(file);
  const hint = `The sections are ${allowed.map((name) => `[${name}]`).join(", ")}.`;
  let section: string | undefined;
  for (const { content, ...at } of linesOf([file], text ?? "", readFile, configErrors)) {
    const heading = HEADING.exec(content)?.[1]?.trim().toLowerCase();
    const [, doubleQuoted, singleQuoted, bare, value = ""] = ASSIGNMENT.exec(content) ?? [];
    const name = doubleQuoted?.replaceAll('""', '"') ?? singleQuoted ?? bare;
    if (heading !== undefined) {
      section = heading;
      if (allowed.includes(heading)) sections.set(heading, settings.length);
      else configErrors.push(new ConfigFileError(`invalid section [${heading}]`, at, { hint }));
    } else if (name === undefined) {
      configErrors.push(
        new ConfigFileError("syntax error: expected [section] or name = value", at, {
          hint: "Write each entry on one line, and quote a name that contains spaces or punctuation.",
        }),
      );
    } else if (section === undefined) {
      configErrors.push(new ConfigFileError(`"${name}" is not in a section`, at, { hint }));
    } else if (sections.has(section)) settings.push({ section, name, value, ...at });
  }
  return { settings, sections, configErrors, isRead: text !== undefined };
}

/** Yields the lines that are not comments. `files` is the include stack, innermost first. */
function* linesOf(
  files: readonly [string, ...string[]],
  text: string,
  readFile: ReadFile,
  configErrors: ConfigFileError[],
): Generator<ConfigLocation & { readonly content: string }> {
  for (const [index, raw] of text.split(/\r\n?|\n/).entries()) {
    const content = raw.trim();
    // 0x1a is the DOS end-of-file marker.
    if (content === "" || content === "\x1a" || /^[;#]/.test(content)) continue;
    const at = { file: files[0], line: index + 1 };
    const name = /^%include\s+(.+)$/.exec(content)?.[1];
    if (name === undefined) {
      yield { ...at, content };
      continue;
    }
    const included = readRelative(name, at.file, readFile);
    const fail = (cause: string) =>
      configErrors.push(new ConfigFileError(`could not include file "${name}": ${cause}`, at));
    if (included === undefined) fail("it is missing or unreadable");
    else if (files.includes(included.file)) fail("it includes itself");
    else if (files.length > INCLUDE_DEPTH_MAX) fail("maximum nesting depth exceeded");
    else yield* linesOf([included.file, ...files], included.text, readFile, configErrors);
  }
}

/** Looks in the directory of the file `from`, then in the working directory, which PgBouncer uses. */
export function readRelative(
  name: string,
  from: string,
  readFile: ReadFile,
): { readonly file: string; readonly text: string } | undefined {
  for (const file of new Set([resolvePath(directoryOf(from), name), name])) {
    const text = readFile(file);
    if (text !== undefined) return { file, text };
  }
  return undefined;
}

/**
 * Parses a value such as `host=db connect_query='SELECT 1'`. The last of repeated keys wins.
 * A `;` or `#` in place of a key starts a comment.
 *
 * @throws ConfigFileError
 */
export function parseOptions(setting: Setting): ReadonlyMap<string, string> {
  const options = new Map<string, string>();
  const option = /(\w+)\s*=(\s*)(?:'((?:[^']|'')*)'|([^\s']\S*))?(?:\s+|$)/y;
  for (let count = 1; option.lastIndex < setting.value.length; count++) {
    if (/^[;#]/.test(setting.value.slice(option.lastIndex))) break;
    const fail = (cause: string) =>
      new ConfigFileError(
        `syntax error in entry "${setting.name}": option ${count} ${cause}`,
        setting,
        {
          hint: `Write key=value, with single quotes around a value that contains spaces. ${commentHint(setting.value) ?? ""}`.trim(),
        },
      );
    const [, key, gap, quoted, bare = ""] = option.exec(setting.value) ?? [];
    if (key === undefined) throw fail("is not key=value, or has an unmatched quote");
    const value = quoted?.replaceAll("''", "'") ?? bare;
    // Otherwise `user= password=x` would turn the password into a user name.
    const isNextOption = gap !== "" && /^\w+=[^=]/.test(bare);
    // Templates write password='' when there is none.
    if (key === "password" && quoted === "") options.delete(key);
    else if (value === "" || isNextOption) throw fail("has no value");
    else options.set(key, value);
  }
  return options;
}

/** For invalid text. A `;` or `#` directly after a value is part of it, as in a password. */
export const commentHint = (text: string): string | undefined =>
  /\S[;#]/.test(text) ? "If ; or # starts a comment, put a space before it." : undefined;

/** The inverse of `parseOptions`. */
export const formatOptions = (options: ReadonlyMap<string, string>): string =>
  [...options]
    .map(([key, value]) => `${key}=${/[\s']/.test(value) ? quote(value, "'") : value}`)
    .join(" ");

/** The inverse of `parseIni`. */
export function formatIni(settings: readonly Omit<IniSetting, "file" | "line">[]): string {
  const sections = [...Map.groupBy(settings, ({ section }) => section)].map(
    ([section, entries]) => {
      const lines = entries.map(({ name, value }) =>
        `${/^[\w.*-]+$/.test(name) ? name : quote(name, '"')} = ${value}`.trimEnd(),
      );
      return [`[${section}]`, ...lines, ""].join("\n");
    },
  );
  return sections.join("\n");
}

const quote = (text: string, mark: string): string =>
  `${mark}${text.replaceAll(mark, mark + mark)}${mark}`;
