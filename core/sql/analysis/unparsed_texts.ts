/**
 * Finds what a text that was not parsed leaves in the session, such as a very long one or the code of a DO block. Words
 * within strings may count too. Each search takes a time that grows with the length only.
 */
import { TokenText } from "../syntax/tokens.ts";

const setWord = /\b(?:re)?set\s+(?!\s|(?:local|transaction|constraints)\s)/gi;
const doBlock = /\bdo\s*(?:\$|E?'|language\b)/i;
/** The beginning of a string that may be a statement for EXECUTE. One behind || only continues another statement. */
export const STATEMENT_STRING = String.raw`(?:\bexecute|[(=])\s*(?:E?'+|\$\w*\$)\s*`;
/** SET or RESET behind a word of PL/pgSQL, or at the beginning of such a string. */
const setInCode = new RegExp(
  String.raw`(?:['$]|\b(?:begin|then|else|loop)\b)\s*(?:re)?set\s+(?!local\b)\w|` +
    String.raw`(?:\$|\b(?:begin|then|else|loop)\b)\s*(?:re)?set\s+"|${STATEMENT_STRING}(?:re)?set\s+[%"']`,
  "i",
);
/** What else may stand in front of a statement of PL/pgSQL. */
const blockBeginning = /(?:\$|\b(?:begin|then|else|loop))$/i;
/** pgpool looks back through this many characters of comments. */
const COMMENTS_MAX = 2000;
const lastingObject =
  /\bpg_(?:try_)?advisory_lock|\bcreate\s+(?:local\s+)?temp(?:orary)?\s|(?:^|;)\s*listen\s/i;

/** A single write can change a setting only by this function. */
export const callsSetConfig = (sql: string): boolean => /\bset_config\s*\(/i.test(sql);

export const hasDoBlock = (sql: string): boolean => doBlock.test(sql);

/** Whether any statement of the text seems to change a setting for the session. */
export const seemsToSet = (sql: string): boolean =>
  hasDoBlock(sql) ? setsInCode(sql) : setsPlainly(sql);

/** The same for the code of a DO block. */
export const setsInCode = (code: string): boolean => setsPlainly(code) || setInCode.test(code);

/** A SET that holds until the end of the transaction only. PostgreSQL reads this expression too. */
export const LOCAL_SET = String.raw`set\s+(?:local(?=\s)|(?:constraints|transaction)(?=\s+[\w"]))`;
/**
 * The beginning of an UPDATE or ALTER that is put together from strings, up to its SET. PostgreSQL reads this too. It is
 * slow with a limit on the characters, so the quotes are limited.
 */
export const SET_CLAUSE = String.raw`'\s*(?:update|alter)\s[^;']*(?:'[^;']*){0,10}\|\|\s*'\s*set\s`;
const notLasting = new RegExp(`${LOCAL_SET}|${SET_CLAUSE}`, "gi");
const beforeCall = /(?=set_config\s*\()/i;
const callInString = /^set_config\s*\(\s*''\w/i;

/** Whether the code of a DO block seems to change a setting beyond its transaction. */
export const setsLastingInCode = (code: string): boolean =>
  setsInCode(code.split(beforeCall).map(withoutLocalCall).join("").replace(notLasting, ""));

/** Removes a call of set_config() at the beginning of the code, if its last argument is plainly `true`. */
function withoutLocalCall(code: string): string {
  // A call within a string for EXECUTE has its quotes doubled. The blank keeps all positions as they are.
  const text = new TokenText(callInString.test(code) ? code.replaceAll("''", "' ") : code);
  if (!text.is(0, "set_config") || !text.is(1, "(")) return code;
  const close = text.close(1);
  const last = text.is(close - 2, "::") ? close - 3 : close - 1;
  const isLocal = text.is(last - 1, ",") && text.is(last, "true") && text.is(close, ")");
  return isLocal ? code.slice(text.toOf(close)) : code;
}

/** Whether a text that sets something may set the role, which RESET ALL leaves as it is. */
export const namesRole = (sql: string): boolean => /\brole\b|authorization\b/i.test(sql);

/** Whether the text seems to take an advisory lock for the session, to make a temporary object, or to listen. */
export const seemsToKeepObjects = (sql: string): boolean => lastingObject.test(sql);

/** Whether the text seems to have a SAVEPOINT, a RELEASE or a ROLLBACK TO. */
export const seemsToUseSavepoints = (sql: string): boolean =>
  /(?:^|;|\*\/|\n)[ \t]*(?:savepoint|release|rollback\s+(?:\w+\s+)?to)\s/i.test(sql);

function setsPlainly(sql: string): boolean {
  if (callsSetConfig(sql)) return true;
  for (const { index } of sql.matchAll(setWord)) if (mayBeginStatement(sql, index)) return true;
  return false;
}

/** Whether the word at this place is the first one of the text or follows a semicolon, apart from comments. */
function mayBeginStatement(sql: string, at: number): boolean {
  let before = sql.slice(Math.max(0, at - COMMENTS_MAX), at);
  for (let isBehindComment = false; ; isBehindComment = true) {
    const text = before.trimEnd();
    if (text === "" || text.endsWith(";")) return true;
    const endsLine = before.includes("\n", text.length);
    const dashes = endsLine ? commentOfLastLine(text) : -1;
    if (dashes >= 0) before = text.slice(0, dashes);
    else if (text.endsWith("*/")) before = text.slice(0, Math.max(0, text.lastIndexOf("/*")));
    else return isBehindComment && blockBeginning.test(text.slice(-6));
  }
}

/** Where the comment of the last line begins, or -1. Dashes between quotes begin none. */
function commentOfLastLine(text: string): number {
  const from = text.lastIndexOf("\n") + 1;
  for (const { 0: found, index } of text.slice(from).matchAll(/'[^']*'|--/g))
    if (found === "--") return from + index;
  return text.indexOf("--", from);
}
