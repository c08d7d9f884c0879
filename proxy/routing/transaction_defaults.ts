/**
 * Decides whether a statement may change a default_transaction_* setting or the current isolation
 * level. If so, the next transaction's first read must wait for an isolation level query.
 */
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { isTransactionMode, type SettingChange } from "../../core/sql/analysis/tree_findings.ts";
import type { CatalogLookups, FunctionAnswer } from "./catalog_lookups.ts";

/** `resets`: restores the session's initial defaults. */
type EffectOnDefaults = "none" | "resets" | "may_change";

const ofUnknownEffect: ReadonlySet<StatementFacts["statement"]["kind"]> = new Set([
  ...(["unparsable", "execute", "other"] as const),
]);

export function effectOnDefaults(facts: StatementFacts, catalog: CatalogLookups): EffectOnDefaults {
  const { adds, multiStatement, onlySettings, runs, setsHere, settingChanges, statement } = facts;
  if (multiStatement ? !onlySettings : ofUnknownEffect.has(statement.kind)) return "may_change";
  if (setsHere !== "nothing" && adds === "anything") return "may_change";
  for (const called of runs) if (!setsNothing(catalog.function(called))) return "may_change";
  if (settingChanges.some(mayConcernTransactions)) return "may_change";
  return settingChanges.some(isResetAll) ? "resets" : "none";
}

const setsNothing = (answer: FunctionAnswer | undefined): boolean =>
  (answer?.leaves === "nothing" || answer?.leaves === "objects") && !answer.mayHideSettings;

const mayConcernTransactions = ({ name }: SettingChange): boolean =>
  name === undefined || name.startsWith("default_transaction_") || isTransactionMode(name);

const isResetAll = ({ name }: SettingChange): boolean => name === "";
