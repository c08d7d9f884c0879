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
import { timeSpotOf } from "../syntax/time_of_day.ts";
import { NameList, type TreeFindings } from "./tree_findings.ts";

export type ReplicatedFacts = {
  /** The statement contains the current time or date, which must be that of the main node. */
  readonly tellsTime: boolean;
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

export const nothingReplicated: ReplicatedFacts = {
  tellsTime: false,
  fills: none,
  inserts: none,
  executed: none,
  procedure: undefined,
};

/** `scan` covers the first statement. */
export function replicatedFacts(
  statements: readonly TaggedNode[],
  below: TreeFindings,
): ReplicatedFacts {
  const [first] = statements;
  if (statements.length === 1 && first?.tag === "SelectStmt" && isPlain(below)) {
    return nothingReplicated;
  }
  const found = nothingFound();
  for (const statement of statements) look(statement, found);
  const isCall = statements.length === 1 && first?.tag === "CallStmt";
  const procedure = isCall ? functionOf(anyField(first.node, "funccall")) : undefined;
  return { ...found, fills: found.fills.names, inserts: found.inserts.names, procedure };
}

/** Whether a SELECT is never sent to several nodes. */
const isPlain = ({ functions, targets, selectsInto, locksRows }: TreeFindings): boolean =>
  functions.length === 0 && targets.length === 0 && !selectsInto && !locksRows;

type Found = {
  tellsTime: boolean;
  fills: NameList;
  inserts: NameList;
  executed: string[];
};

const nothingFound = (): Found => ({
  tellsTime: false,
  fills: new NameList(),
  inserts: new NameList(),
  executed: [],
});

function look(statement: TaggedNode, found: Found): void {
  const part = rewrittenPart(statement);
  if (part === undefined) return;
  if (part.tag === "ExecuteStmt") found.executed.push(textField(part.node, "name"));
  const query = part.tag === "PrepareStmt" ? tagged(anyField(part.node, "query")) : part;
  const looked = query && rewrittenPart(query);
  if (looked !== undefined) lookBelow(looked, found, part.tag === "PrepareStmt");
}

/** The tables of the statement that a PREPARE prepares. */
export function writtenBy(
  query: TaggedNode | undefined,
): Pick<ReplicatedFacts, "fills" | "inserts"> {
  const part = query && rewrittenPart(query);
  const found = nothingFound();
  if (part !== undefined) lookBelow(part, found, false);
  return { fills: found.fills.names, inserts: found.inserts.names };
}

function lookBelow(root: TaggedNode, found: Found, prepared: boolean): void {
  const updated = new NameList();
  let setsDefault = false;
  walkTree(root, (field, child) => {
    if (timeTags.has(field)) found.tellsTime ||= timeSpotOf(field, child) !== undefined;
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

export const mayUseDefaults = ({ fills, executed }: ReplicatedFacts): boolean =>
  fills.length > 0 || executed.length > 0;

/** Whether the statement may need rewriting. This is quick, and nearly always false. */
export function needsRewriting(facts: ReplicatedFacts, context: RewriteContext): boolean {
  if (facts.tellsTime) return true;
  if (facts.executed.some((name) => context.addedTo(name).length > 0)) return true;
  return facts.fills.some((table) =>
    context.columnsOf(table)?.columns.some(({ varying }) => varying !== undefined),
  );
}
