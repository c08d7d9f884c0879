/** Quotes SQL literals and identifiers. */
import { isAscii } from "../../wire/encodings.ts";

/** A string constant, right whether standard_conforming_strings is on or off. */
export function literal(text: string): string {
  if (!text.isWellFormed()) return dollarQuoted(text);
  const quoted = text.replaceAll("'", "''");
  return quoted.includes("\\") ? `E'${quoted.replaceAll("\\", "\\\\")}'` : `'${quoted}'`;
}

/** In another encoding than UTF-8 only the server knows for sure whether a byte is a backslash. */
function dollarQuoted(text: string): string {
  const tags = new Set(text.split("$"));
  let number = 0;
  while (tags.has(`q${number}`)) number++;
  return `$q${number}$${text}$q${number}$`;
}

/** A name literal for a catalog query, which must then pass through `convertNames`. */
export function nameLiteral(name: string): string {
  // A name with lost bytes matches no table, and U+FFFD is invalid in most encodings.
  if (name.includes("\ufffd")) return literal(name.replace(/[^ -~]/g, "?"));
  return isAscii(name) ? literal(name) : dollarQuoted(name);
}

export const quoteName = (name: string): string => `"${name.replaceAll('"', '""')}"`;
