/** Finds the uses of the transaction's start time in one piece of stored code, without its callees. */

import { transactionTimeFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { type AnyFunction, type DatabaseModel, isStored } from "./database_model.ts";
import type { AttachedCode } from "./objects.ts";
import type { StoredFunction } from "./stored_functions.ts";

const timeKeyword = /\b(?:current_(?:date|time|timestamp)|localtime(?:stamp)?)\b/i;

/** Also true for a row lock, which has the same trait. */
export const treeMayUseTime = ({ traits }: AttachedCode): boolean =>
  traits.includes("transaction_state");

export function functionMayUseTime(model: DatabaseModel, called: AnyFunction): boolean {
  if (!isStored(called)) return transactionTimeFunctions.has(called.name);
  if (called.trust === "pure") return false;
  if (model.codeOfFunction(called).some(treeMayUseTime)) return true;
  // Assuming otherwise would keep the queries of most extensions off the standbys.
  if (called.isCompiled) return false;
  if (called.code.hasRelativeTime || timeKeyword.test(called.source)) return true;
  return called.volatility !== "i" && runsUnknownSql(called);
}

const runsUnknownSql = ({ language, computedAccesses, code }: StoredFunction): boolean =>
  (language !== "sql" && language !== "plpgsql") ||
  computedAccesses.length > 0 ||
  code.dynamicSql === "fragment" ||
  code.dynamicSql === "statement";
