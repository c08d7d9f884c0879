/** Finds what a text that was not parsed leaves in the session. Words within strings may count too. */

import { setsInCode } from "./session_objects.ts";

const setWord = /\b(?:re)?set\s+(?!\s|(?:local|transaction|constraints)\s)/gi;
const doBlock = /\bdo\s*(?:\$|E?'|language\b)/i;

/** A single write can change a setting only by this function. */
export const callsSetConfig = (sql: string): boolean => /\bset_config\s*\(/i.test(sql);

/** Whether any statement of the text seems to change a setting for the session. */
export function seemsToSet(sql: string): boolean {
  if (callsSetConfig(sql) || (doBlock.test(sql) && setsInCode(sql))) return true;
  for (const { index } of sql.matchAll(setWord)) if (mayBeginStatement(sql, index)) return true;
  return false;
}

/** Whether the text seems to take an advisory lock for the session, to make a temporary object, or to listen. */
export const seemsToKeepObjects = (sql: string): boolean =>
  /\bpg_(?:try_)?advisory_lock|\bcreate\s+(?:local\s+)?temp(?:orary)?\s|(?:^|;)\s*listen\s/i.test(
    sql,
  );

/** Whether the word at this place is the first one of the text, or follows a semicolon or a comment. */
function mayBeginStatement(sql: string, at: number): boolean {
  const before = sql.slice(0, at).trimEnd();
  if (before === "" || before.endsWith(";") || before.endsWith("*/")) return true;
  const beginsLine = sql.slice(before.length, at).includes("\n");
  return beginsLine && before.includes("--", before.lastIndexOf("\n") + 1);
}
