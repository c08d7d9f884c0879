/** Native replication of statements that are too long to rewrite. */
import type { RewriteContext } from "../rewrite/rewrite.ts";
import { outlineOf } from "../syntax/outline.ts";
import { needsRewriting } from "./replication_analysis.ts";
import type { StatementAnalysis } from "./statement_analysis.ts";

const timeNames = [
  ...["now", "transaction_timestamp", "statement_timestamp", "clock_timestamp", "timeofday"],
  ...["current_date", "current_time", "current_timestamp", "localtime", "localtimestamp"],
];
const timeLiteral = /['$]\s{0,8}(?:now|today|tomorrow|yesterday)\s{0,8}['$]/i;
const writeVerbs = ["insert", "update", "delete", "merge"];
const columnList = /^[^(]*\(([\w\s",]*)\)\s*values\b/i;
const HEAD_LENGTH = 64 * 1024;

/** Gives an unparsed INSERT, UPDATE or DELETE its `insert_lock` and its wrapping transaction. */
export function withWriteTarget(analysis: StatementAnalysis, sql: string): StatementAnalysis {
  const { statement, writtenTables } = analysis;
  if (analysis.isAnalysed || statement.kind !== "write") return analysis;
  const { names, hasAllNames } = outlineOf(sql);
  const isInsert = statement.verb === "insert";
  return {
    ...analysis,
    blockBehavior: "transactional",
    inserts: isInsert ? writtenTables : [],
    fills: isInsert || names.has("default") ? writtenTables : [],
    usesCurrentTime:
      !hasAllNames ||
      timeNames.some((name) => names.has(name) || names.has(`"${name}"`)) ||
      timeLiteral.test(sql),
  };
}

/** Whether the nodes may store different values if they get this SQL unchanged. */
export function mayDiverge(
  analysis: StatementAnalysis,
  sql: string,
  context: RewriteContext,
): boolean {
  const { isAnalysed, statement, multiStatement, usesCurrentTime, fills } = analysis;
  if (!isAnalysed && statement.kind !== "write") {
    if (analysis.ddlScope !== "nothing") return true;
    const { names } = outlineOf(sql);
    return writeVerbs.some((verb) => names.has(verb));
  }
  if (!needsRewriting(analysis, context)) return false;
  const [table] = fills;
  if (usesCurrentTime || multiStatement || statement.kind !== "write" || !table) return true;
  if (fills.length > 1 || outlineOf(sql).names.has("default")) return true;
  const listed = listedColumns(sql);
  const columns = context.columnsOf(table)?.columns ?? [];
  return columns.some(({ name, timeDefault }) => timeDefault !== undefined && !listed.has(name));
}

function listedColumns(sql: string): ReadonlySet<string> {
  const [, list = ""] = columnList.exec(sql.slice(0, HEAD_LENGTH)) ?? [];
  const names = list.match(/"[^"]*"|\w+/g) ?? [];
  return new Set(names.map((name) => (name[0] === '"' ? name.slice(1, -1) : name.toLowerCase())));
}
