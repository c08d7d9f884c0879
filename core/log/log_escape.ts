/** Escapes control characters, so that client text cannot forge log lines or drive a terminal. */

const CONTROL = /[\p{Cc}\u2028\u2029]/gu;
const CONTROL_EXCEPT_LAYOUT = /(?![\t\n]|\r\n)[\p{Cc}\u2028\u2029]/gu;

/** `\xNN` for each byte, as PostgreSQL does in application_name. */
const hexEscape = (character: string): string =>
  encodeURIComponent(character).toLowerCase().replaceAll("%", "\\x");

export const escapeLogField = (text: string): string => text.replace(CONTROL, hexEscape);

/** Keeps multi-line SQL readable. A leading tab marks continuation lines, as in PostgreSQL. */
export const escapeLogMessage = (text: string): string =>
  text.replace(CONTROL_EXCEPT_LAYOUT, hexEscape).replaceAll("\n", "\n\t");
