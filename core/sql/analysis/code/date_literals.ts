/** Recognizes strings whose value as a date or time depends on settings or on the clock. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";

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
  String.raw`(?:now|today|tomorrow|yesterday)\b`,
];
const dateLiteral = new RegExp(String.raw`^\s*(?:${formats.join("|")})`, "i");
const dateTypes = wordSet("date timestamp timestamptz");

export function isDateLiteral(code: CodeTokens, at: number): boolean {
  const text = code.string(at);
  if (text === undefined) return false;
  const isCast = code.word(at + 1) === "::" || code.word(at + 1) === "as";
  const hasDateType = dateTypes.has(code.word(isCast ? at + 2 : at - 1));
  return dateLiteral.test(text) || (hasDateType && /^\s*\d+\.\d/.test(text));
}
