/** What routing knows of the prepared statements of a session. It only reads them. */
import type { NodeId } from "../../core/base/state.ts";
import type {
  Changes,
  FunctionName,
  RelationName,
  StatementFacts,
} from "../../core/sql/analysis/facts.ts";
import type { SnapshotPlace } from "../../core/sql/analysis/snapshot_place.ts";

/** A prepared statement. A read on several nodes is executed on one of them. */
export type KnownStatement = {
  /** The nodes that have it, ascending. */
  readonly nodes: readonly NodeId[];
  /** The text of SQL's PREPARE. A statement of Parse has none. */
  readonly sql?: string;
  readonly reads: boolean;
  /** The facts about the statement, if it is a read. */
  readonly readFacts?: StatementFacts | undefined;
  /** The tables that each execution reads, if it only reads. */
  readonly readTables: readonly RelationName[];
  /** The functions that such a read calls, which may write all the same. */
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
  /** The same for the query cache. */
  readonly changes: Changes;
  /** Where each execution runs while a standby has the transaction's snapshot. */
  readonly snapshotPlace: SnapshotPlace;
  /** What each execution may set on its node. */
  readonly setting: Pick<StatementFacts, "runs" | "setsHere">;
  /** Whether the statement is itself a PREPARE, EXECUTE or DEALLOCATE, which is possible with Parse. */
  readonly usesNames?: boolean;
};

export interface PreparedStatements {
  /** The statement that SQL's EXECUTE and DEALLOCATE find on servers under this name. */
  known(name: string): KnownStatement | undefined;
  /** The nodes with the last statement of SQL's PREPARE, or else with the last named one of a Parse. */
  lastPreparedOn(): readonly NodeId[];
}

/** Returns the `fills` or the `inserts` of a text, with those of the prepared statements that it executes. */
export function withExecuted(
  tables: "fills" | "inserts",
  facts: StatementFacts,
  statements: PreparedStatements,
): readonly RelationName[] {
  const { [tables]: own, executed } = facts;
  if (executed.length === 0) return own;
  return [...own, ...executed.flatMap((name) => statements.known(name)?.[tables] ?? [])];
}

export const noStatements: PreparedStatements = {
  known: () => undefined,
  lastPreparedOn: () => [],
};
