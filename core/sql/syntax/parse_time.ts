/** Detects literals whose value depends on when PostgreSQL parses the statement. */

const relativeTime = /(?<![a-z_])(?:now|today|tomorrow|yesterday)(?![a-z_(])/i;
const stringStart = /'|\$(?!\d)/;
/** Escapes and continuation lines can spell any word. */
const obscuredString = /\\[^']|u&'|'[ \t]*[\n\r]\s*'/i;

/** Whether the SQL may have a literal such as 'now', which PostgreSQL evaluates at Parse time. */
export const mayDependOnParseTime = (sql: string): boolean =>
  stringStart.test(sql) && (relativeTime.test(sql) || obscuredString.test(sql));
