/** Recognizes strings whose value as a date or time depends on settings or on the clock. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import { isRelativeTime } from "../../syntax/parse_time.ts";

const month = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)";
const formats = [
  String.raw`\d{1,4}[-/]\d+[-/.]\d`,
  // Not an IPv4 address or a version such as 1.2.3.
  String.raw`(?:\d{4}\.\d\d?\.\d\d?|\d\d?\.\d\d?\.\d{4}|\d\d\.\d\d\.\d\d)(?![.\d])`,
  // Not an IPv6 or MAC address.
  String.raw`\d\d?:\d\d(?::\d\d?)?(?![\da-f]*:|\d)`,
  // Not a UUID.
  String.raw`\d{8}(?!-\w{4}-)`,
  String.raw`(?:\d+[- ])?${month}[a-z]*[- ]\d`,
];
const dateLiteral = new RegExp(String.raw`^\s*(?:${formats.join("|")})`, "i");
/** Of a date or a range, in characters. */
const LENGTH_MAX = 200;
const dateTypes = wordSet("date timestamp timestamptz");

export function isDateLiteral(code: CodeTokens, at: number): boolean {
  const text = code.string(at);
  if (text === undefined) return false;
  const isCast = code.word(at + 1) === "::" || code.word(at + 1) === "as";
  const hasDateType = dateTypes.has(code.word(isCast ? at + 2 : at - 1));
  if (hasDateType && /^\s*\d+\.\d/.test(text)) return true;
  return dateLiteral.test(text) || isRelativeTimeLiteral(code, at);
}

/** Keywords, time zone names and abbreviations: the words of date input. */
const dateWords =
  /now|today|tomorrow|yesterday|allballs|infinity|\w+(?:\/\w+)+|\b[ap]m\b|\b(?:z|utc|[a-z]{2,3}t)\b/gi;

/** Whether the token is a literal such as 'now' or 'today 10:00', rather than a message with that word. */
export function isRelativeTimeLiteral(code: CodeTokens, at: number): boolean {
  const text = code.string(at);
  if (text === undefined || text.length > LENGTH_MAX || !isRelativeTime(text)) return false;
  // 'now'::text is converted at each execution.
  if (code.word(at + 1) === "::" && code.word(at + 2) === "text") return false;
  return !/[a-z]/i.test(text.replace(dateWords, ""));
}
