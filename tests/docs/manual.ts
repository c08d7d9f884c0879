/** Reads the pages of the manual for tests: headings, links, examples, and code in the text. */
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";

export const root = join(import.meta.dirname, "../..");

/** A part of a page with the number of its first line, counted from 1. */
export type Found = { readonly page: string; readonly line: number; readonly text: string };
/** A block between fences. `language` is the word after the first fence. */
export type Example = Found & { readonly language: string };

export type Page = {
  readonly path: string;
  readonly lineCount: number;
  /** The headings as a link's fragment names them. */
  readonly anchors: ReadonlySet<string>;
  /** The targets of links. */
  readonly links: readonly Found[];
  readonly examples: readonly Example[];
  /** The texts in backticks, also in tables. */
  readonly spans: readonly Found[];
  /** Lines outside of examples. */
  readonly lines: readonly Found[];
};

function markdownIn(folder: string): readonly string[] {
  return readdirSync(join(root, folder), { withFileTypes: true }).flatMap((entry) => {
    const path = join(folder, entry.name);
    if (entry.isDirectory()) return markdownIn(path);
    return path.endsWith(".md") ? [path] : [];
  });
}

export const pages: readonly Page[] = [
  ...["README.md", "ARCHITECTURE.md", "CHANGELOG.md"],
  ...markdownIn("docs"),
  ...markdownIn("samples"),
].map(readPage);

/** "docs/tls.md, line 7", for the message of a test that fails. */
export function locationOf({ page, line }: Found): string {
  return `${page}, line ${line}`;
}

function readPage(path: string): Page {
  const text = readFileSync(join(root, path), "utf8");
  const all = text.split("\n").map((line, at) => ({ page: path, line: at + 1, text: line }));
  const examples: Example[] = [];
  const lines: Found[] = [];
  let open: { readonly at: Found; readonly language: string; readonly body: string[] } | undefined;
  for (const line of all) {
    const fence = /^\s*```(\w*)/.exec(line.text);
    if (open === undefined) {
      if (fence === null) lines.push(line);
      else open = { at: line, language: fence[1] ?? "", body: [] };
    } else if (fence === null) {
      open.body.push(line.text);
    } else {
      examples.push({ ...open.at, language: open.language, text: open.body.join("\n") });
      open = undefined;
    }
  }
  if (open !== undefined) throw new Error(`${locationOf(open.at)}: the example has no end`);
  return {
    path,
    lineCount: all.length - 1,
    anchors: anchorsOf(lines),
    links: lines.flatMap((line) => matches(line, /(?<!`)\]\(([^)\s]+)\)/g)),
    spans: lines.flatMap((line) => matches(line, /`([^`]+)`/g)),
    examples,
    lines,
  };
}

function matches(line: Found, pattern: RegExp): readonly Found[] {
  return [...line.text.matchAll(pattern)].map(([, text = ""]) => ({ ...line, text }));
}

/**
 * GitHub's rule for fragments: lower case, without punctuation except `-` and `_`, and a hyphen for each
 * space.
 */
function anchorsOf(lines: readonly Found[]): ReadonlySet<string> {
  const headings = lines.flatMap((line) => matches(line, /^#+ (.+)$/g));
  return new Set(
    headings.map(({ text }) =>
      text
        .toLowerCase()
        .replace(/[^\p{L}\p{N}\s_-]/gu, "")
        .replaceAll(" ", "-"),
    ),
  );
}
