/** `log_line_prefix`: text with `%` escapes, each with an optional width. */

import type { LogSource } from "../base/ports.ts";
import { formatTime, formatTimeMs } from "../base/time.ts";
import { escapeLogField } from "./log_escape.ts";

/** Plain text, or an escape with its width, which is negative for left alignment. */
type Part = string | { readonly letter: string; readonly width: number };

/** The format changes only on a reload. */
let parsed: { readonly format: string; readonly parts: readonly Part[] } | undefined;

/** The value of `%c`, as in PostgreSQL: the start time of the session and a number, in hexadecimal. */
export const sessionId = (startedAt: number, number: number): string =>
  `${Math.floor(startedAt / 1000).toString(16)}.${number.toString(16)}`;

/** `now` is milliseconds since the epoch; `line` the number of this line, for `%l`. */
export function renderPrefix(format: string, source: LogSource, now: number, line: number): string {
  let out = "";
  for (const part of partsOf(format)) {
    if (typeof part === "string") {
      out += part;
      continue;
    }
    const text = escapeLogField(escapeText(part.letter, source, now, line));
    out += part.width < 0 ? text.padEnd(-part.width) : text.padStart(part.width);
  }
  return out;
}

function escapeText(letter: string, source: LogSource, now: number, line: number): string {
  switch (letter) {
    case "a":
      return source.applicationName || "[unknown]";
    case "p":
      return String(source.pid);
    case "c":
      return source.session ?? "0";
    case "P":
      return source.processName;
    case "t":
      return formatTime(now);
    case "m":
      return formatTimeMs(now);
    case "d":
      return sessionField(source.database);
    case "u":
      return sessionField(source.user);
    case "l":
      return String(line);
    default:
      return "";
  }
}

const sessionField = (name: string | undefined): string =>
  name === undefined ? "[No Connection]" : name || "[unknown]";

function partsOf(format: string): readonly Part[] {
  if (parsed?.format !== format) parsed = { format, parts: parsePrefix(format) };
  return parsed.parts;
}

const WIDTH_MAX = 1000;

function parsePrefix(format: string): readonly Part[] {
  const parts: Part[] = [];
  const percentEscape = /%(?:(%)|(-?[0-9]*)([a-zA-Z]?))/g;
  let at = 0;
  for (const match of format.matchAll(percentEscape)) {
    const [all, percent, width = "", letter = ""] = match;
    parts.push(format.slice(at, match.index));
    at = match.index + all.length;
    if (percent !== undefined) parts.push("%");
    else if ("apcPtmdul".includes(letter) && letter !== "") {
      const columns = Number(width === "-" ? 0 : width);
      parts.push({ letter, width: Math.max(-WIDTH_MAX, Math.min(WIDTH_MAX, columns)) });
    }
  }
  parts.push(format.slice(at));
  return parts.filter((part) => part !== "");
}
