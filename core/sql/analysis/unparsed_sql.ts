/**
 * Heuristics for session state created by SQL that is too long to tokenize or cannot be parsed.
 * Words inside literals may match. All searches take linear time.
 */

const setWord = /\b(?:re)?set\s+(?!\s|(?:local|transaction|constraints)\s)/gi;
const doBlock = /\bdo\s*(?:\$|E?'|language\b)/i;
/**
 * The start of a literal that may be a statement for EXECUTE. A literal after || is only a
 * continuation.
 */
export const STATEMENT_STRING = String.raw`(?:\bexecute|[(=])\s*(?:E?'+|\$\w*\$)\s*`;
/** SET or RESET after a PL/pgSQL keyword or at the start of such a literal. */
const setInCode = new RegExp(
  String.raw`(?:['$]|\b(?:begin|then|else|loop)\b)\s*(?:re)?set\s+(?!local\b)\w|` +
    String.raw`(?:\$|\b(?:begin|then|else|loop)\b)\s*(?:re)?set\s+"|${STATEMENT_STRING}(?:re)?set\s+[%"']`,
  "i",
);
/** Other tokens that can precede a PL/pgSQL statement. */
const blockBeginning = /(?:\$|\b(?:begin|then|else|loop))$/i;
/** pgpool looks back through this many characters of comments. */
const COMMENTS_MAX = 2000;
const sessionObject =
  /\bpg_(?:try_)?advisory_lock|\bcreate\s+(?:local\s+)?temp(?:orary)?\s|(?:^|;)\s*listen\s/i;

/** A single write can change a setting only by this function. */
export const callsSetConfig = (sql: string): boolean => /\bset_config\s*\(/i.test(sql);

export const hasDoBlock = (sql: string): boolean => doBlock.test(sql);

/** Whether any statement of the text seems to change a setting for the session. */
export const maySet = (sql: string): boolean =>
  setsDirectly(sql) || (hasDoBlock(sql) && setInCode.test(sql));

/** Whether a text that sets something may set the role, which RESET ALL leaves as it is. */
export const mentionsRole = (sql: string): boolean => /\brole\b|authorization\b/i.test(sql);

/** Detects session advisory locks, temporary objects and LISTEN. */
export const mayCreateSessionObjects = (sql: string): boolean => sessionObject.test(sql);

/** Whether the text seems to have a SAVEPOINT, a RELEASE or a ROLLBACK TO. */
export const mayUseSavepoints = (sql: string): boolean =>
  /(?:^|;|\*\/|\n)[ \t]*(?:savepoint|release|rollback\s+(?:\w+\s+)?to)\s/i.test(sql);

function setsDirectly(sql: string): boolean {
  if (callsSetConfig(sql)) return true;
  for (const { index } of sql.matchAll(setWord)) if (mayBeginStatement(sql, index)) return true;
  return false;
}

/** Whether the word at `at` starts the query or follows a semicolon, ignoring comments. */
function mayBeginStatement(sql: string, at: number): boolean {
  let before = sql.slice(Math.max(0, at - COMMENTS_MAX), at);
  for (let isAfterComment = false; ; isAfterComment = true) {
    const text = before.trimEnd();
    if (text === "" || text.endsWith(";")) return true;
    const endsLine = before.includes("\n", text.length);
    const dashes = endsLine ? commentOfLastLine(text) : -1;
    if (dashes >= 0) before = text.slice(0, dashes);
    else if (text.endsWith("*/")) before = text.slice(0, Math.max(0, text.lastIndexOf("/*")));
    else return isAfterComment && blockBeginning.test(text.slice(-6));
  }
}

/** Where the comment of the last line begins, or -1. Dashes between quotes begin none. */
function commentOfLastLine(text: string): number {
  const from = text.lastIndexOf("\n") + 1;
  for (const { 0: found, index } of text.slice(from).matchAll(/'[^']*'|--/g))
    if (found === "--") return from + index;
  return text.indexOf("--", from);
}

export const mayCreateTempView = (sql: string): boolean =>
  /\btemp(?:orary)?\s+view\b|\bview\s+"?pg_temp\b/i.test(sql);

export const mayCreateTempFunction = (sql: string): boolean =>
  /\b(?:function|procedure)\s+"?pg_temp\b/i.test(sql);
