/** The custom settings that a client's own SQL reads and defines. */
import { mayBeCustom, type Setting } from "./code/findings.ts";
import type { StatementAnalysis } from "./statement_analysis.ts";
import { analyzeStatementCode } from "./statement_code.ts";

export type CustomSettingUse = {
  readonly readsAny: boolean;
  /** Those for which it can tell an undefined setting from an empty one. */
  readonly unguarded: readonly Setting[];
  /** Any assignment defines a setting, even RESET or one that is rolled back. */
  readonly defined: readonly Setting[];
  /** Those that a multi-statement query defines before it uses a table or reads a setting. */
  readonly definedFirst: readonly Setting[];
};

export const noCustomSettings: CustomSettingUse = {
  readsAny: false,
  unguarded: [],
  defined: [],
  definedFirst: [],
};

const PROLOGUE_LENGTH_MAX = 8192;
const mayRead = /\b(?:from|into|update|table|call|do|show|current_setting)\b/;
const inQuery = /current_setting/i;
const inOtherStatement = /current_setting|\b(?:show|do)\b/i;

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

/** The complete statements before the first that may read a setting, in lowercase. */
function prologueOf(sql: string): string {
  const start = sql.slice(0, PROLOGUE_LENGTH_MAX).toLowerCase();
  const end = mayRead.exec(start)?.index ?? start.length;
  return start.slice(0, start.lastIndexOf(";", end) + 1);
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
  const prologue = multiStatement && defined.length > 0 ? prologueOf(sql) : "";
  const use = {
    readsAny: [...(code?.readSettings ?? [])].some((name) => name?.includes(".")),
    unguarded: [...(code?.unguardedSettings ?? [])],
    defined: defined.filter(mayBeCustom),
    definedFirst: defined.filter((name) => name !== undefined && prologue.includes(name)),
  };
  return use.readsAny || use.unguarded.length + use.defined.length > 0 ? use : noCustomSettings;
}
