/**
 * Decides whether a statement may change a default_transaction_* setting or the current isolation
 * level. If so, the next transaction's first read must wait for an isolation level query.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isTransactionMode, type SettingChange } from "../../core/sql/analysis/tree_scan.ts";
import type { CatalogLookups, FunctionInfo } from "./catalog_lookups.ts";

/** `resets`: restores the session's initial defaults. */
type EffectOnDefaults = "none" | "resets" | "may_change";

const opaqueKinds: ReadonlySet<StatementAnalysis["statement"]["kind"]> = new Set([
  ...(["unparsable", "execute", "other"] as const),
]);

export function effectOnDefaults(
  analysis: StatementAnalysis,
  catalog: CatalogLookups,
): EffectOnDefaults {
  const {
    addedState,
    multiStatement,
    onlySettings,
    userFunctions,
    nodeSettingScope,
    settingChanges,
    statement,
  } = analysis;
  if (multiStatement ? !onlySettings : opaqueKinds.has(statement.kind)) return "may_change";
  if (nodeSettingScope !== "nothing" && addedState === "anything") return "may_change";
  for (const called of userFunctions)
    if (!setsNothing(catalog.function(called))) return "may_change";
  if (settingChanges.some(mayAffectTransactions)) return "may_change";
  return settingChanges.some(isResetAll) ? "resets" : "none";
}

const setsNothing = (info: FunctionInfo | undefined): boolean =>
  (info?.sessionEffect === "nothing" || info?.sessionEffect === "objects") && !info.mayHideSettings;

const mayAffectTransactions = ({ name }: SettingChange): boolean =>
  name === undefined || name.startsWith("default_transaction_") || isTransactionMode(name);

const isResetAll = ({ name }: SettingChange): boolean => name === "";
