/** Decides whether a connection's copy of a shared statement can stand in for a client's own. */

/** PostgreSQL considers a generic plan only after this many custom plans. */
const CUSTOM_PLANS_MIN = 5;

/** The history of a client's statement, or of a connection's copy, since its Parse. */
export type StatementUsage = {
  /** `SharedStatement.version` of the copy, or the oldest that the client accepts. */
  readonly version: number;
  /** Not counted for lasting statements. */
  binds: number;
};

/** The first execution gets a custom plan, since many clients prepare a statement to run it once. */
export const canUseCopy = (client: StatementUsage, copy: StatementUsage): boolean =>
  copy.version >= client.version && (client.binds > 0 || copy.binds < CUSTOM_PLANS_MIN);

const relativeTime = /(?<![a-z_])(?:now|today|tomorrow|yesterday)(?![a-z_(])/i;
const stringStart = /'|\$(?!\d)/;
/** Escapes and continuation lines can spell any word. */
const obscuredString = /\\[^']|u&'|'[ \t]*[\n\r]\s*'/i;

/** Whether the SQL may have a literal such as 'now', which PostgreSQL evaluates at Parse time. */
export const mayDependOnParseTime = (sql: string): boolean =>
  stringStart.test(sql) && (relativeTime.test(sql) || obscuredString.test(sql));
