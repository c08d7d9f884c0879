/** Replaces parameters with constants, so that the planner uses their values. */
import { tokensOf } from "./tokens.ts";

/** SQL expressions by parameter number. */
export type Constants = ReadonlyMap<number, string>;

export function inlineParameters(
  sql: string,
  constants: Constants,
  standardStrings: boolean,
): string {
  let text = "";
  let copied = 0;
  for (const { kind, from, to } of tokensOf(sql, standardStrings)) {
    const constant = kind === "parameter" && constants.get(Number(sql.slice(from + 1, to)));
    if (!constant) continue;
    text += `${sql.slice(copied, from)}(${constant})`;
    copied = to;
  }
  return text + sql.slice(copied);
}
