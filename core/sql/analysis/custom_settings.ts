/** The custom settings that a client's own SQL reads and defines. */
import { statementRanges } from "../syntax/query_string.ts";
import { nextToken } from "../syntax/tokens.ts";
import { isPlainCustomName, mayBeCustom, type Setting } from "./code/findings.ts";
import type { StatementAnalysis } from "./statement_analysis.ts";
import { analyzeStatementCode } from "./statement_code.ts";

export type CustomSettingUse = {
  readonly readsAny: boolean;
  /** Those that it reads by a constant ASCII name. */
  readonly read: readonly string[];
  /** Those for which it can tell an undefined setting from an empty one. */
  readonly unguarded: readonly Setting[];
  /** Any assignment defines a setting, even RESET or one that is rolled back. */
  readonly defined: readonly Setting[];
  /** Those that a multi-statement query defines before it uses a table or reads a setting. */
  readonly definedFirst: readonly Setting[];
};

export const noCustomSettings: CustomSettingUse = {
  readsAny: false,
  read: [],
  unguarded: [],
  defined: [],
  definedFirst: [],
};

const readingWords = ["from", "into", "update", "table", "call", "do", "show", "current_setting"];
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
function prologueOf(sql: string, { userFunctions }: StatementAnalysis): string {
  const readers = new Set([
    ...readingWords,
    ...userFunctions.map(({ name }) => name.toLowerCase()),
  ]);
  let end = 0;
  for (let token = nextToken(sql, 0); token !== undefined; token = nextToken(sql, token.to)) {
    const { kind, from, to } = token;
    if (kind === "sign" && sql[from] === ";") end = to;
    const name =
      kind === "word" || kind === "quoted" ? sql.slice(from, to).replaceAll('"', "") : "";
    if (readers.has(name.toLowerCase())) break;
  }
  return sql.slice(0, end).toLowerCase();
}

/** These store an expression without evaluating it. A new column gets its default at once. */
const storesExpression =
  /^\s*(?:(?:create|alter)\s+policy|create\s+(?:or\s+replace\s+)?view|alter\s+table\b(?!.*\b(?:add|using)\b).*\bset\s+default)\b/is;

function evaluatedPartOf(sql: string): string {
  return statementRanges(sql, true)
    .map(({ from, to }) => sql.slice(from, to))
    .filter((statement) => !storesExpression.test(statement))
    .join(";");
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
  const mayStore = !isQuery && (code?.unguardedSettings.size ?? 0) > 0;
  const evaluated = mayStore ? analyzeStatementCode(evaluatedPartOf(sql)) : code;
  const prologue = multiStatement && defined.length > 0 ? prologueOf(sql, analysis) : "";
  const use = {
    readsAny: [...(code?.readSettings ?? [])].some((name) => name?.includes(".")),
    read: [...(code?.readSettings ?? [])].filter(isPlainCustomName),
    unguarded: [...(evaluated?.unguardedSettings ?? [])],
    defined: defined.filter(mayBeCustom),
    definedFirst: defined.filter((name) => name !== undefined && prologue.includes(name)),
  };
  return use.readsAny || use.unguarded.length + use.defined.length > 0 ? use : noCustomSettings;
}
