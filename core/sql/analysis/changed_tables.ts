/**
 * Finds the tables that a statement changes, for dml_adaptive and dml_adaptive_global: a
 * standby that lags still has their old content. Only the name without the schema counts. Unlike in
 * Pgpool-II new tables are included, since a standby may not have them yet.
 */

import {
  anyField,
  childList,
  childNode,
  nameParts,
  type RelationName,
  relationOf,
  type TaggedNode,
  type TreeNode,
  tableKey,
  textField,
  unqualified,
  unwrap,
} from "../syntax/parse_tree.ts";
import { analyzedBy } from "../syntax/statement.ts";
import { scanTree, writingTags } from "./tree_scan.ts";

export const noTables: readonly string[] = [];

/** `scannedTargets` are those of the first statement, if already computed. */
export function changedTables(
  statements: readonly TaggedNode[],
  scannedTargets?: readonly RelationName[],
): readonly string[] {
  let names: Set<string> | undefined;
  for (const [index, { tag, node }] of statements.entries()) {
    const targets = index === 0 && scannedTargets !== undefined ? scannedTargets : undefined;
    for (const key of changedBy(tag, node, targets)) {
      names ??= new Set();
      names.add(unqualified(key));
    }
  }
  return names === undefined ? noTables : [...names];
}

/** The `tableKey` of each changed table, possibly with duplicates. */
export function changedBy(
  tag: string,
  node: TreeNode,
  scannedTargets: readonly RelationName[] | undefined,
): readonly string[] {
  if (writingTags.has(tag))
    return [...nameOf(node, "relation"), ...nestedTargets(node, scannedTargets)];
  switch (tag) {
    case "SelectStmt": {
      const into = childNode(node, "intoClause");
      return [...(into ? nameOf(into, "rel") : noTables), ...nestedTargets(node, scannedTargets)];
    }
    case "CreateTableAsStmt": {
      const into = childNode(node, "into");
      return into ? nameOf(into, "rel") : noTables;
    }
    case "CopyStmt":
      return anyField(node, "is_from") === true
        ? nameOf(node, "relation")
        : nestedTargets(node, scannedTargets);
    case "TruncateStmt":
      return childList(node, "relations").flatMap(namesOfRangeVar);
    case "DropStmt":
      return droppedNames(node);
    case "ExplainStmt": {
      const inner = analyzedBy(node);
      return inner === undefined ? noTables : changedBy(inner.tag, inner.node, scannedTargets);
    }
    case "RenameStmt":
      return [...nameOf(node, "relation"), ...renamed(node)];
    case "ViewStmt":
      return nameOf(node, "view");
    case "CreateStmt":
    case "AlterTableStmt":
    case "RefreshMatViewStmt":
      return nameOf(node, "relation");
    default:
      return noTables;
  }
}

function nestedTargets(
  node: TreeNode,
  scannedTargets: readonly RelationName[] | undefined,
): readonly string[] {
  const targets = scannedTargets ?? scanTree(node).targets;
  return targets.length === 0 ? noTables : targets.map(tableKey);
}

function nameOf(node: TreeNode, field: string): readonly string[] {
  const relation = relationOf(anyField(node, field));
  return relation === undefined ? noTables : [tableKey(relation)];
}

function namesOfRangeVar(item: unknown): readonly string[] {
  const relation = relationOf(unwrap(item, "RangeVar"));
  return relation === undefined ? noTables : [tableKey(relation)];
}

const relationKinds: ReadonlySet<string> = new Set([
  "OBJECT_TABLE",
  "OBJECT_VIEW",
  "OBJECT_MATVIEW",
  "OBJECT_FOREIGN_TABLE",
]);

function droppedNames(node: TreeNode): readonly string[] {
  if (!relationKinds.has(textField(node, "removeType"))) return noTables;
  return childList(node, "objects").flatMap((object) => {
    const list = unwrap(object, "List");
    return list === undefined ? [] : nameParts(childList(list, "items")).slice(-1);
  });
}

function renamed(node: TreeNode): readonly string[] {
  const newName = textField(node, "newname");
  return newName !== "" && relationKinds.has(textField(node, "renameType")) ? [newName] : noTables;
}
