/** Determines which cached catalog metadata a statement invalidates. */

import {
  childList,
  childNode,
  isTemporary,
  nameParts,
  type TaggedNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { analyzedBy } from "../syntax/statement.ts";

export type Redefines = "nothing" | "temporary" | "catalog" | "databases";

const redefinesOrder: readonly Redefines[] = ["nothing", "temporary", "catalog", "databases"];

export function worseOf(a: Redefines, b: Redefines): Redefines {
  return redefinesOrder.indexOf(a) >= redefinesOrder.indexOf(b) ? a : b;
}

/**
 * DDL that cannot change volatility, persistence, code run by writes, or the objects in pg_catalog.
 * Any other CREATE, ALTER, DROP, RENAME or DO may.
 */
const harmlessDefinitions: ReadonlySet<string> = new Set([
  "CreateRoleStmt",
  "AlterRoleStmt",
  "AlterRoleSetStmt",
  "DropRoleStmt",
  "CreateTableSpaceStmt",
  "DropTableSpaceStmt",
  "CreatePublicationStmt",
  "AlterPublicationStmt",
  "CreateSubscriptionStmt",
  "AlterSubscriptionStmt",
  "DropSubscriptionStmt",
  "CreateStatsStmt",
  "CreatePolicyStmt",
  "AlterPolicyStmt",
  "CreateEventTrigStmt",
  "AlterSystemStmt",
  "AlterDatabaseStmt",
  "AlterDatabaseSetStmt",
  "AlterDefaultPrivilegesStmt",
]);

/** After these a name may refer to another database. */
const databaseTags: ReadonlySet<string> = new Set(["CreatedbStmt", "DropdbStmt"]);

const definingTag = /^(?:Create|Alter|Drop|Rename|Define|Import|Do|Composite|View|Refresh|Rule)/;

export function redefinedBy(raw: TaggedNode): Redefines {
  if (raw.tag === "CreateStmt" || raw.tag === "CreateTableAsStmt" || raw.tag === "ViewStmt") {
    const owner = raw.tag === "CreateTableAsStmt" ? childNode(raw.node, "into") : raw.node;
    const relation = childNode(owner ?? raw.node, owner === raw.node ? "relation" : "rel");
    const view = childNode(raw.node, "view");
    return isTemporary(view ?? relation ?? raw.node) ? "temporary" : "catalog";
  }
  if (raw.tag === "SelectStmt") {
    return childNode(raw.node, "intoClause") === undefined ? "nothing" : "catalog";
  }
  if (raw.tag === "ExplainStmt") {
    const inner = analyzedBy(raw.node);
    return inner === undefined ? "nothing" : redefinedBy(inner);
  }
  // These run code of a user, which usually creates only temporary tables.
  if (raw.tag === "CallStmt" || raw.tag === "DiscardStmt") return "temporary";
  if (harmlessDefinitions.has(raw.tag)) return "nothing";
  if (concernsOwnFunctions(raw)) return "temporary";
  if (databaseTags.has(raw.tag) || textField(raw.node, "renameType") === "OBJECT_DATABASE") {
    return "databases";
  }
  return definingTag.test(raw.tag) ? "catalog" : "nothing";
}

/**
 * Whether it creates or drops only pg_temp functions, which are session-private. DROP … CASCADE may
 * also drop shared objects.
 */
export function concernsOwnFunctions({ tag, node }: TaggedNode): boolean {
  if (tag === "CreateFunctionStmt") return isOwn(childList(node, "funcname"));
  if (tag !== "DropStmt" || textField(node, "behavior") === "DROP_CASCADE") return false;
  return childList(node, "objects").every((object) => {
    const called = unwrap(object, "ObjectWithArgs");
    return called !== undefined && isOwn(childList(called, "objname"));
  });
}

const isOwn = (name: readonly unknown[]): boolean => nameParts(name).at(-2) === "pg_temp";
