/** Finds the strings of a statement that would change the session if a function executed them. */
import { CodeTokens } from "../syntax/code_tokens.ts";
import type { UntrackedState } from "./code/untracked_state.ts";
import { analyzeStatementCode } from "./statement_code.ts";

/** In characters: about 40 ms of CPU. */
const TOKENIZED_LENGTH_MAX = 128 * 1024;

const sessionWords = /\b(?:set|load|prepare|dblink_connect|currval|lastval|pg_)/i;
/** Most strings are data, so a keyword alone is not enough. */
const sessionSyntax = new RegExp(
  [
    String.raw`\bset\s+(?:session\s+)?[^\s=]{1,200}(?:\s*=|\s+to\s)`,
    String.raw`\bload\s+'`,
    String.raw`\bprepare\s+\w+\s*(?:\(|as\s)`,
    String.raw`\b(?:set_config|setseed|dblink_connect\w*|currval|lastval|pg_\w{0,20}(?:backup|replication)\w{0,20})\s*\(`,
  ].join("|"),
  "i",
);

/** A quick test that may return false positives. */
export const mayChangeSession = (text: string): boolean => sessionSyntax.test(text);

/** The literals of `sql`, and its bound parameters. */
export function passedSqlOf(
  { passedSql = [] }: { readonly passedSql?: readonly string[] },
  sql: string,
): readonly string[] {
  if (!sessionWords.test(sql)) return passedSql;
  const strings =
    sql.length > TOKENIZED_LENGTH_MAX ? [sql] : [...new CodeTokens(sql).strings(new Set())];
  return [...strings.filter(mayChangeSession), ...passedSql];
}

/** A name without a dot that is not ASCII is a column in the SET clause of an UPDATE. */
export const untrackedStateIn = (passed: string): readonly UntrackedState[] =>
  [...analyzeStatementCode(passed).untrackedState.values()].filter(
    ({ reason, setting }) => reason !== "non_ascii_setting_name" || setting?.includes("."),
  );
