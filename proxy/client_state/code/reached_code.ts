/**
 * The functions and relations that a client's statements name. Where the statement analysis omits
 * tables, `effectOfStatement` assumes all of them. That is too coarse for a pin, so the SQL is scanned.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { analyzeCode } from "../../../core/sql/analysis/code_analysis.ts";
import { nameKey } from "../../catalog/catalog_filters.ts";
import type { StateSource } from "../../catalog/code_effects.ts";
import { IMPLICIT } from "../../catalog/indirect_calls.ts";
import type { IsolationFacts } from "../../catalog/isolation_facts.ts";
import type { Changes } from "../../catalog/model_source.ts";
import { usesCatalog } from "../../catalog/statement_reach.ts";
import type { UnreadableCode } from "../../catalog/unreadable_code.ts";

type Access = "call" | "read" | "write" | "mention";

const effectTables = {
  call: "calls",
  read: "reads",
  write: "writes",
  mention: "mentions",
} as const;

export class ReachedCode {
  readonly #nodes = new Map<`${Access}:${string}`, readonly [Access, name: string]>();

  add(sql: string, analysis: StatementAnalysis): void {
    for (const { name } of analysis.userFunctions) this.#add("call", name);
    if (isPlainDdl(analysis)) return;
    if (usesCatalog(analysis))
      for (const name of [IMPLICIT, ...analysis.mentions]) this.#add("mention", name);
    for (const { name } of analysis.usedTables ?? analysis.readTables) this.#add("read", name);
    for (const name of analysis.changedTables) this.#add("write", name);
    if (analysis.usedTables !== undefined) return;
    const { calls, readTables, writtenTables } = analyzeCode(sql);
    if (!analysis.isAnalysed) for (const name of calls) this.#add("call", name);
    for (const name of readTables) this.#add("read", name);
    for (const name of writtenTables) this.#add("write", name);
  }

  #add(access: Access, name: string): void {
    this.#nodes.set(`${access}:${nameKey(name)}`, [access, name]);
  }

  addAll(other: ReachedCode): void {
    for (const [node, value] of other.#nodes) this.#nodes.set(node, value);
  }

  /** Whether some of this code may have changed since the last scan. */
  mayInclude(changes: Changes | "unknown"): boolean {
    if (typeof changes === "string") return changes !== "none" && this.#nodes.size > 0;
    return this.#nodes.values().some(([access, name]) => changes[effectTables[access]].of(name));
  }

  mayRun({ runBy, functions }: UnreadableCode): boolean {
    return this.#nodes.values().some(([access, name]) => {
      if (runBy.has("any_statement")) return true;
      if (access === "call") return functions.has(nameKey(name));
      // `row.f` calls a function.
      if (access === "mention")
        return name.startsWith(".") && functions.has(nameKey(name.slice(1)));
      return runBy.has("read") || runBy.has(access);
    });
  }

  sourcesIn(facts: IsolationFacts | undefined): readonly StateSource[] {
    return [...this.#nodes.keys()].flatMap((node) => facts?.untrackedState.get(node) ?? []);
  }
}

/** Such a statement names tables without running their code. */
function isPlainDdl(analysis: StatementAnalysis): boolean {
  const { statement, isAnalysed, multiStatement, ddlScope } = analysis;
  if (!isAnalysed || multiStatement || ddlScope === "nothing") return false;
  return statement.kind === "other"
    ? !runsQueries.has(statement.tag)
    : statement.kind === "drop_table";
}

const runsQueries: ReadonlySet<string> = new Set(["DoStmt", "CreateTableAsStmt"]);
