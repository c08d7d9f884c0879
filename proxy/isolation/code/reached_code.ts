/**
 * The functions and relations that a client's statements name. Where the statement analysis omits
 * tables, `effectOfStatement` assumes all of them. That is too coarse for a pin, so the SQL is scanned.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  type Access,
  keyOfReference,
  type Reference,
  rowEvents,
  writeEvents,
} from "../../../core/sql/analysis/code/references.ts";
import { analyzeStatementCode } from "../../../core/sql/analysis/statement_code.ts";
import {
  mayCreateTempFunction,
  mayCreateTempView,
} from "../../../core/sql/analysis/unparsed_sql.ts";
import { nameKey } from "../../catalog/catalog_filters.ts";
import type { StateSource } from "../../catalog/code_effects.ts";
import { type CodeNode, DDL, ddlReference } from "../../catalog/code_nodes.ts";
import { IMPLICIT, mentionOf } from "../../catalog/indirect_calls.ts";
import type { IsolationFacts } from "../../catalog/isolation_facts.ts";
import type { Changes } from "../../catalog/model_source.ts";
import { isDoBlock, mayBeDdl, usesCatalog } from "../../catalog/statement_reach.ts";
import { referencesOf } from "../../catalog/stored_functions.ts";
import type { UnreadableCode } from "../../catalog/unreadable_code.ts";

export class ReachedCode {
  /** By `keyOfReference`. */
  readonly #references = new Map<string, Reference>();
  readonly #mentions = new Set<string>();
  readonly #computed = new Set<Access>();

  add(sql: string, analysis: StatementAnalysis): void {
    const { usedTables, isAnalysed, multiStatement } = analysis;
    const isBlock = isDoBlock(analysis);
    if (!isBlock) for (const each of analysis.userFunctions) this.#add("call", each);
    // The scan below finds the DDL of a script.
    if ((!multiStatement || usedTables) && mayBeDdl(analysis)) this.#add("call", ddlReference);
    const hasTempView = usedTables === undefined && mayCreateTempView(sql);
    if (isPlainDdl(analysis) && !hasTempView && !mayCreateTempFunction(sql)) return;
    if (usesCatalog(analysis))
      for (const name of [IMPLICIT, ...analysis.mentions]) this.#mentions.add(name);
    for (const each of usedTables ?? analysis.readTables) this.#add("read", each);
    if (usedTables !== undefined) {
      for (const each of analysis.writes) this.#add(each.access, each);
      return;
    }
    const code = analyzeStatementCode(sql);
    // The analysis omits the schemas of the calls in a DO block, but includes those in its strings.
    for (const each of isBlock ? analysis.userFunctions : [])
      if (!code.calls.has(each.name)) this.#add("call", each);
    const hasBody = code.commands.has("do") || mayCreateTempFunction(sql);
    for (const each of referencesOf(code))
      if (each.access !== "call" || each.name === DDL || hasBody || !isAnalysed)
        this.#add(each.access, each);
    // No model has temporary views, so their tables count as written when they are created.
    for (const each of hasTempView ? code.references.values() : [])
      if (each.access === "read") for (const event of rowEvents) this.#add(event, each);
    // Outside a body, only TRUNCATE CASCADE uses tables that it does not name.
    for (const access of code.computedAccesses)
      if (hasBody || access === "truncate") this.#computed.add(access);
    for (const name of analysis.changedTables)
      if (!code.writtenTables.has(name))
        for (const event of writeEvents) this.#add(event, { schema: undefined, name });
  }

  #add(access: Access, { schema, name }: Omit<Reference, "access">): void {
    const reference = { access, schema, name };
    this.#references.set(keyOfReference(reference), reference);
  }

  addAll(other: ReachedCode): void {
    for (const [key, each] of other.#references) this.#references.set(key, each);
    for (const name of other.#mentions) this.#mentions.add(name);
    for (const access of other.#computed) this.#computed.add(access);
  }

  get #isEmpty(): boolean {
    return this.#references.size + this.#mentions.size + this.#computed.size === 0;
  }

  /** Whether some of this code may have changed since the last scan. */
  mayInclude(changes: Changes | "unknown"): boolean {
    if (typeof changes === "string") return changes !== "none" && !this.#isEmpty;
    const { calls, reads, writes, mentions } = changes;
    const effectsOf = (access: Access) =>
      access === "call" ? calls : access === "read" ? reads : writes;
    return (
      this.#references.values().some(({ access, name }) => effectsOf(access).of(name)) ||
      this.#mentions.values().some((name) => mentions.of(name)) ||
      this.#computed.values().some((access) => effectsOf(access).worst)
    );
  }

  mayRun({ runBy, functions }: UnreadableCode): boolean {
    const mayRun = ({ access, name }: Reference) => {
      if (access === "call") return functions.has(nameKey(name));
      return runBy.has("read") || (access !== "read" && runBy.has("write"));
    };
    if (runBy.has("any_statement"))
      return this.#mentions.size > 0 || this.#references.values().some(({ name }) => name !== DDL);
    return (
      this.#references.values().some(mayRun) ||
      // `row.f` calls a function.
      this.#mentions
        .values()
        .some((name) => name.startsWith(".") && functions.has(nameKey(name.slice(1)))) ||
      (this.#computed.values().some((access) => access !== "truncate" || runBy.has("write")) &&
        functions.size + runBy.size > 0)
    );
  }

  sourcesIn(facts: IsolationFacts | undefined): readonly StateSource[] {
    if (facts === undefined || facts.untrackedState.size === 0) return [];
    const nodes = [
      ...this.#mentions.values().map(mentionOf),
      ...this.#computed.values().map((access): CodeNode => `any:${access}`),
    ];
    return [
      ...this.#references.values().flatMap(facts.untrackedStateOf),
      ...nodes.flatMap((node) => facts.untrackedState.get(node) ?? []),
    ];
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
