/**
 * The effect of a statement on pooled connections. PostgreSQL refuses some statements while other clients
 * are connected to the same database, and ALTER ROLE does not change connections that are already open.
 */
import {
  anyField,
  childList,
  childNode,
  type TaggedNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";

export type PoolEffects = {
  /** The databases to which no other client may be connected while the statement runs. */
  readonly vacates: readonly string[];
  /** The statement may change who can log in, or how. */
  readonly altersRoles: boolean;
};

export const noPoolEffects: PoolEffects = { vacates: [], altersRoles: false };

export function analyzePoolEffects(statements: readonly TaggedNode[]): PoolEffects {
  // PostgreSQL rejects the others in a multi-statement query.
  const allowed = statements.filter(({ tag }) => statements.length === 1 || tag === "RenameStmt");
  const vacates = allowed.flatMap((statement) => exclusiveDatabaseOf(statement) ?? []);
  const altersRoles = statements.some(altersRole);
  return vacates.length === 0 && !altersRoles ? noPoolEffects : { vacates, altersRoles };
}

function exclusiveDatabaseOf(statement: TaggedNode): string | undefined {
  switch (statement.tag) {
    case "DropdbStmt":
      return textField(statement.node, "dbname");
    case "RenameStmt":
      if (anyField(statement.node, "renameType") !== "OBJECT_DATABASE") return undefined;
      return textField(statement.node, "subname");
    case "AlterDatabaseStmt":
      if (optionOf(statement, "tablespace") === undefined) return undefined;
      return textField(statement.node, "dbname");
    case "CreatedbStmt":
      return optionOf(statement, "template");
    default:
      return undefined;
  }
}

function optionOf(statement: TaggedNode, name: string): string | undefined {
  for (const each of childList(statement.node, "options")) {
    const option = unwrap(each, "DefElem");
    if (option === undefined || textField(option, "defname") !== name) continue;
    const value = unwrap(childNode(option, "arg"), "String");
    return value && textField(value, "sval");
  }
  return undefined;
}

const altersRole = ({ tag, node }: TaggedNode): boolean =>
  tag === "AlterRoleStmt" ||
  tag === "DropRoleStmt" ||
  (tag === "RenameStmt" && anyField(node, "renameType") === "OBJECT_ROLE");
