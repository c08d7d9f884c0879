/**
 * Converts POSIX extended regular expressions, which the lists in pgpool.conf contain, to JavaScript's
 * syntax. They differ within brackets: there a backslash is an ordinary character, `]` may be the first
 * one, and classes have names.
 */

const classes: { readonly [name: string]: string } = {
  alnum: "a-zA-Z0-9",
  alpha: "a-zA-Z",
  blank: " \\t",
  cntrl: "\\x00-\\x1f\\x7f",
  digit: "0-9",
  graph: "\\x21-\\x7e",
  lower: "a-z",
  print: "\\x20-\\x7e",
  punct: "!-\\/:-@\\[-`{-~",
  space: "\\s",
  upper: "A-Z",
  xdigit: "0-9a-fA-F",
};

/**
 * Compiles a list item as Pgpool-II does: without regard to case, with `^` before and `$` after it if they
 * are missing. Undefined when the item is not a regular expression.
 */
export function anchoredPattern(item: string): RegExp | undefined {
  if (item === "") return undefined;
  const start = item.startsWith("^") ? "" : "^";
  const end = item.endsWith("$") ? "" : "$";
  const source = translate(item);
  if (source === undefined) return undefined;
  try {
    return new RegExp(start + source + end, "is");
  } catch {
    // The exception describes JavaScript syntax, so the caller reports its own error.
    return undefined;
  }
}

/**
 * Compiles a pattern of pool_hba.conf or pool_ident.conf as PostgreSQL does: it matches anywhere in a name,
 * with regard to case, and may have the escapes and look-aheads of advanced regular expressions. Undefined
 * when it is not a regular expression.
 */
export function searchPattern(text: string): RegExp | undefined {
  const [prefix = "", options = ""] = /^\(\?([a-z]+)\)/.exec(text) ?? [];
  const source = translate(text.slice(prefix.length), advanced);
  if (source === undefined) return undefined;
  try {
    return new RegExp(source, options.includes("i") ? "is" : "s");
  } catch {
    return undefined; // the caller reports the error with its line number
  }
}

/**
 * Escapes with another name in JavaScript: the beginning and end of a word, of the text, and their
 * negations.
 */
const advanced: { readonly [escaped: string]: string } = {
  "\\m": "\\b(?=\\w)",
  "\\M": "\\b(?<=\\w)",
  "\\y": "\\b",
  "\\Y": "\\B",
  "\\A": "^",
  "\\Z": "$",
};

function translate(
  posix: string,
  escapes?: { readonly [escaped: string]: string },
): string | undefined {
  let out = "";
  for (let at = 0; at < posix.length;) {
    const char = posix.charAt(at);
    if (char === "\\") {
      if (at + 1 >= posix.length) return undefined;
      const escaped = posix.slice(at, at + 2);
      out += escapes?.[escaped] ?? escaped;
      at += 2;
    } else if (char === "[") {
      const end = bracketEnd(posix, at);
      if (end === undefined) return undefined;
      const set = bracket(posix.slice(at + 1, end));
      if (set === undefined) return undefined;
      out += set;
      at = end + 1;
    } else if (char === "(" && posix.charAt(at + 1) === "?" && escapes === undefined) {
      return undefined;
    } else {
      out += char;
      at += 1;
    }
  }
  return out;
}

/** The index of the closing bracket for the one at `open`. */
function bracketEnd(posix: string, open: number): number | undefined {
  let at = open + 1;
  if (posix.charAt(at) === "^") at++;
  if (posix.charAt(at) === "]") at++;
  while (at < posix.length) {
    if (posix.startsWith("[:", at)) {
      const close = posix.indexOf(":]", at + 2);
      if (close < 0) return undefined;
      at = close + 2;
    } else if (posix.charAt(at) === "]") {
      return at;
    } else {
      at++;
    }
  }
  return undefined;
}

function bracket(content: string): string | undefined {
  const negated = content.startsWith("^");
  let unknown = false;
  const inner = content
    .slice(negated ? 1 : 0)
    .replace(/\[:(\w+):\]|[\\\][^]/g, (found, name?: string) => {
      if (name === undefined) return `\\${found}`;
      const range = classes[name];
      if (range === undefined) unknown = true;
      return range ?? "";
    });
  return unknown ? undefined : `[${negated ? "^" : ""}${inner}]`;
}
