/** The custom settings that a client's own SQL reads and defines. */
import type { Setting } from "./code/findings.ts";
import type { StatementAnalysis } from "./statement_analysis.ts";
import { analyzeStatementCode } from "./statement_code.ts";

export type CustomSettingUse = {
  readonly readsAny: boolean;
  /** Those for which it can tell an undefined setting from an empty one. */
  readonly unguarded: readonly Setting[];
  /** Any assignment defines a setting, even RESET or one that is rolled back. */
  readonly defined: readonly Setting[];
};

export const noCustomSettings: CustomSettingUse = { readsAny: false, unguarded: [], defined: [] };

const inQuery = /current_setting/i;
const inOtherStatement = /current_setting|\b(?:show|do)\b/i;

export const mayBeCustom = (name: Setting): boolean => name?.includes(".") !== false;

/** Statements that share an analysis have the same setting names. */
const cache = new WeakMap<StatementAnalysis, CustomSettingUse>();

export function customSettingUseOf(analysis: StatementAnalysis, sql: string): CustomSettingUse {
  let use = cache.get(analysis);
  if (use === undefined) {
    use = findUse(analysis, sql);
    cache.set(analysis, use);
  }
  return use;
}

function findUse(analysis: StatementAnalysis, sql: string): CustomSettingUse {
  const { settingChanges, nodeSettingScope, isAnalysed, statement, multiStatement } = analysis;
  const defined = settingChanges.map(({ name }) => name);
  if (!isAnalysed && nodeSettingScope !== "nothing") defined.push(undefined);
  const isQuery = !multiStatement && (statement.kind === "select" || statement.kind === "write");
  const isScanned = (isQuery ? inQuery : inOtherStatement).test(sql);
  const code = isScanned ? analyzeStatementCode(sql) : undefined;
  // The parser does not see the statements of a DO block.
  if (!isQuery && code?.commands.has("do")) defined.push(...code.changedSettings);
  const use = {
    readsAny: [...(code?.readSettings ?? [])].some((name) => name?.includes(".")),
    unguarded: [...(code?.unguardedSettings ?? [])],
    defined: defined.filter(mayBeCustom),
  };
  return use.readsAny || use.unguarded.length + use.defined.length > 0 ? use : noCustomSettings;
}
