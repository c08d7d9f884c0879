/** Finds the table that an INSERT, UPDATE or MERGE writes to. */
import {
  anyField,
  childList,
  childNode,
  type RelationName,
  relationOf,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";

export type WrittenTable = RelationName & {
  /** Non-UTF-8 column names, which only the server can resolve. Included in `key`. */
  readonly encodedNames?: readonly string[];
};

export const namesOf = (targets: readonly unknown[]): string[] =>
  targets.map((target) => textField(unwrap(target, "ResTarget") ?? {}, "name"));

export function writtenTable(statement: TreeNode): WrittenTable | undefined {
  const table = relationOf(anyField(statement, "relation"));
  const clauses = [
    statement,
    childNode(statement, "onConflictClause"),
    ...childList(statement, "mergeWhenClauses").map((item) => unwrap(item, "MergeWhenClause")),
  ];
  const targets = clauses.flatMap((clause) => childList(clause ?? {}, "targetList"));
  const names = namesOf([...childList(statement, "cols"), ...targets]);
  const encodedNames = [...new Set(names.filter((name) => !name.isWellFormed()))];
  if (table === undefined || encodedNames.length === 0) return table;
  return { ...table, encodedNames, key: [table.key, ...encodedNames].join("\0\0") };
}
