/** Finds the value that a SET or a call of set_config() assigns, where the request shows it. */
import { CodeTokens } from "../syntax/code_tokens.ts";
import { type SettingChange, settingName } from "./tree_scan.ts";

const SQL_LENGTH_MAX = 16 * 1024;
/** These characters are the same in every encoding. */
const printable = /^[ -~]*$/;

/** `sql` is the statement of the change. Analyses are shared, and so lack the literals of calls. */
export function assignedValueOf(change: SettingChange, sql: string): string | undefined {
  const value = change.value ?? change.boundValue ?? literalArgument(change, sql);
  return value !== undefined && printable.test(value) ? value : undefined;
}

function literalArgument({ name, isCall }: SettingChange, sql: string): string | undefined {
  if (isCall !== true || sql.length > SQL_LENGTH_MAX) return undefined;
  const tokens = new CodeTokens(sql);
  let value: string | undefined;
  for (let at = 0; at < tokens.length; at++) {
    if (tokens.name(at) !== "set_config" || settingName(tokens.string(at + 2) ?? "") !== name)
      continue;
    const end = tokens.word(at + 5) === "::" ? at + 7 : at + 5;
    const constant = tokens.string(at + 4) ?? /^\d+$/.exec(tokens.word(at + 4))?.[0];
    value = tokens.word(end) === "," ? constant : undefined;
  }
  return value;
}
