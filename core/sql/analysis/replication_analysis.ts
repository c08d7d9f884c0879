/**
 * Native replication analysis: whether a statement would produce different rows on each node.
 * `rewrite_plan.ts` locates the expressions.
 */

import type { RewriteContext } from "../rewrite/rewrite.ts";
import { rewrittenPart } from "../rewrite/rewrite_plan.ts";
import { type WrittenTable, writtenTable } from "../rewrite/written_table.ts";
import {
  anyField,
  type FunctionName,
  functionOf,
  isNode,
  type TaggedNode,
  tagged,
  textField,
  walkTree,
} from "../syntax/parse_tree.ts";
import { timeExpressionOf } from "../syntax/time_expressions.ts";
import { NameList, type TreeScan } from "./tree_scan.ts";

export type ReplicationAnalysis = {
  /** The statement contains the current time or date, which must be that of the main node. */
  readonly usesCurrentTime: boolean;
  /** The tables whose column defaults may be used. Routing reads their columns from the catalogs. */
  readonly fills: readonly WrittenTable[];
  /** The targets of INSERT, which may need insert_lock. Those of a PREPARE are not included. */
  readonly inserts: readonly WrittenTable[];
  /** The prepared statements that EXECUTE, EXPLAIN or CREATE TABLE AS runs. */
  readonly executed: readonly string[];
  /** The procedure of a single CALL. Its source shows whether it may commit. */
  readonly procedure: FunctionName | undefined;
};

const none: readonly never[] = [];
const timeTags: ReadonlySet<string> = new Set(["FuncCall", "SQLValueFunction", "TypeCast"]);

export const emptyReplicationAnalysis: ReplicationAnalysis = {
  usesCurrentTime: false,
  fills: none,
  inserts: none,
  executed: none,
  procedure: undefined,
};

/** `scan` covers the first statement. */
export function analyzeForReplication(
  statements: readonly TaggedNode[],
  scan: TreeScan,
): ReplicationAnalysis {
  const [first] = statements;
  if (statements.length === 1 && first?.tag === "SelectStmt" && isSingleNodeRead(scan)) {
    return emptyReplicationAnalysis;
  }
  const found = emptyResult();
  for (const statement of statements) scanStatement(statement, found);
  const isCall = statements.length === 1 && first?.tag === "CallStmt";
  const procedure = isCall ? functionOf(anyField(first.node, "funccall")) : undefined;
  return { ...found, fills: found.fills.names, inserts: found.inserts.names, procedure };
}

/** Whether a SELECT is never sent to several nodes. */
const isSingleNodeRead = ({ functions, targets, selectsInto, locksRows }: TreeScan): boolean =>
  functions.length === 0 && targets.length === 0 && !selectsInto && !locksRows;

type ScanResult = {
  usesCurrentTime: boolean;
  fills: NameList;
  inserts: NameList;
  executed: string[];
};

const emptyResult = (): ScanResult => ({
  usesCurrentTime: false,
  fills: new NameList(),
  inserts: new NameList(),
  executed: [],
});

function scanStatement(statement: TaggedNode, found: ScanResult): void {
  const part = rewrittenPart(statement);
  if (part === undefined) return;
  if (part.tag === "ExecuteStmt") found.executed.push(textField(part.node, "name"));
  const query = part.tag === "PrepareStmt" ? tagged(anyField(part.node, "query")) : part;
  const target = query && rewrittenPart(query);
  if (target !== undefined) scanSubtree(target, found, part.tag === "PrepareStmt");
}

/** The tables of the statement that a PREPARE prepares. */
export function writtenBy(
  query: TaggedNode | undefined,
): Pick<ReplicationAnalysis, "fills" | "inserts"> {
  const part = query && rewrittenPart(query);
  const found = emptyResult();
  if (part !== undefined) scanSubtree(part, found, false);
  return { fills: found.fills.names, inserts: found.inserts.names };
}

function scanSubtree(root: TaggedNode, found: ScanResult, prepared: boolean): void {
  const updated = new NameList();
  let setsDefault = false;
  walkTree(root, (field, child) => {
    if (timeTags.has(field)) found.usesCurrentTime ||= timeExpressionOf(field, child) !== undefined;
    else if (field === "SetToDefault") setsDefault = true;
    else if (field === "UpdateStmt") addTarget(updated, child);
    else if (field === "InsertStmt" || field === "MergeStmt") {
      addTarget(found.fills, child);
      if (!prepared) addTarget(found.inserts, child);
    }
    return true;
  });
  if (setsDefault) for (const table of updated.names) found.fills.add(table);
}

function addTarget(into: NameList, statement: unknown): void {
  const target = isNode(statement) ? writtenTable(statement) : undefined;
  if (target !== undefined) into.add(target);
}

export const mayUseDefaults = ({ fills, executed }: ReplicationAnalysis): boolean =>
  fills.length > 0 || executed.length > 0;

/** Whether the statement may need rewriting. This is quick, and nearly always false. */
export function needsRewriting(analysis: ReplicationAnalysis, context: RewriteContext): boolean {
  if (analysis.usesCurrentTime) return true;
  if (analysis.executed.some((name) => context.addedParameters(name).length > 0)) return true;
  return analysis.fills.some((table) =>
    context.columnsOf(table)?.columns.some(({ timeDefault }) => timeDefault !== undefined),
  );
}
