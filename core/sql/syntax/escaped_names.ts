/**
 * Passes names with escaped bytes (core/wire/text.ts) through the UTF-8-only parser. Placeholders
 * have the same byte length to preserve offsets. Their first character identifies the name, since
 * the parser truncates long ones.
 */
import { asDecoded } from "../../wire/encodings.ts";
import { tokensOf } from "./tokens.ts";

/**
 * Placeholders start with a private-use character. Names beyond the limit get U+FFFD for escaped
 * bytes.
 */
const [FIRST, NAMES_MAX] = [0xe000, 0x1700];
const beginsLikePlaceholder = /^[\ue000-\uf6ff]/;
const placeholders =
  /((?:(?:Prepare|Execute|Deallocate)Stmt":\{"name|"portalname)":)?"([\ue000-\uf6ff])x*"/g;

/** Escaped bytes and marks elsewhere get other such characters, so that the tags of dollar quotes stay different. */
const escapedBytes = /[\udc00-\udcff]/gu;
const replacedBytes = /[\uf700-\uf7ff]/g;
const replacementOf = (byte: string): string =>
  String.fromCharCode(byte.charCodeAt(0) - 0xdc00 + 0xf700);

const encoder = new TextEncoder();

/** The name that a word or a quoted name stands for. */
export const nameOf = (token: string): string =>
  token.startsWith('"')
    ? token.slice(1, -1).replaceAll('""', '"')
    : token.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());

export function withPlaceholders(sql: string): { text: string; names: readonly string[] } {
  const numbers = new Map<string, number>();
  let [text, copied] = ["", 0];
  for (const { kind, from, to } of tokensOf(sql)) {
    const quote = kind === "quoted" && sql[from] === '"' ? 1 : 0;
    if (kind !== "word" && quote === 0) continue;
    const written = sql.slice(from + quote, to - quote);
    if (written.isWellFormed() && !beginsLikePlaceholder.test(written)) continue;
    const name = nameOf(sql.slice(from, to));
    const number = numbers.get(name) ?? numbers.size;
    if (number === NAMES_MAX) continue;
    numbers.set(name, number);
    const padding = "x".repeat(encoder.encode(written).length - 3);
    text += sql.slice(copied, from + quote) + String.fromCharCode(FIRST + number) + padding;
    copied = to - quote;
  }
  return {
    text: (text + sql.slice(copied)).replace(escapedBytes, replacementOf),
    names: [...numbers.keys()],
  };
}

/** Puts the names into a parse tree. Those of prepared statements and cursors get the form that they have in messages. */
export const withNames = (json: string, names: readonly string[]): string =>
  json
    .replace(replacedBytes, "\ufffd")
    .replace(placeholders, (found, field: string | undefined, first: string) => {
      const name = names[first.charCodeAt(0) - FIRST];
      if (name === undefined) return found;
      return (field ?? "") + JSON.stringify(field === undefined ? name : asDecoded(name));
    });
