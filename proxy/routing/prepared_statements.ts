/** Routing's read-only view of a session's prepared statements. */
import type { NodeId } from "../../core/base/state.ts";
import type {
  Changes,
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";

/** A prepared statement. A read on several nodes is executed on one of them. */
export type PreparedInfo = {
  /** The nodes that have it, ascending. */
  readonly nodes: readonly NodeId[];
  /** The SQL PREPARE command. Absent for protocol-level statements. */
  readonly sql?: string;
  readonly reads: boolean;
  /** Set only for reads. */
  readonly readAnalysis?: StatementAnalysis | undefined;
  /** The tables that each execution reads, if it only reads. */
  readonly readTables: readonly RelationName[];
  /** The functions that the read calls, which may still write. */
  readonly calledFunctions: readonly FunctionName[];
  /** The tables that each execution changes. */
  readonly changedTables: readonly string[];
  /** The tables whose defaults each execution may use. */
  readonly fills: readonly RelationName[];
  /** The tables into which each execution inserts. */
  readonly inserts: readonly RelationName[];
  /**
   * For native replication: the values that each execution must add to the arguments (core/sql/rewrite/rewrite.ts).
   */
  readonly added: readonly string[];
  /** What each execution invalidates in the query cache. */
  readonly changes: Changes;
  /** What each execution may set on its node. */
  readonly setting: Pick<StatementAnalysis, "userFunctions" | "nodeSettingScope">;
  /** Whether the statement is itself a PREPARE, EXECUTE or DEALLOCATE, which is possible with Parse. */
  readonly usesNames?: boolean;
};

export interface PreparedStatements {
  /** The statement that SQL-level EXECUTE and DEALLOCATE resolve this name to. */
  infoOf(name: string): PreparedInfo | undefined;
  /**
   * The nodes that have the latest SQL-level prepared statement, or else the latest named
   * protocol-level one.
   */
  lastPreparedOn(): readonly NodeId[];
}

/**
 * Returns the `fills` or `inserts` of a query string, including those of the prepared statements it
 * executes.
 */
export function withExecuted(
  tables: "fills" | "inserts",
  analysis: StatementAnalysis,
  statements: PreparedStatements,
): readonly RelationName[] {
  const { [tables]: direct, executed } = analysis;
  if (executed.length === 0) return direct;
  return [...direct, ...executed.flatMap((name) => statements.infoOf(name)?.[tables] ?? [])];
}

export const noStatements: PreparedStatements = {
  infoOf: () => undefined,
  lastPreparedOn: () => [],
};
