/** Decides from its parse tree whether a statement can run as a shared prepared statement. */

import type { NotPreparable } from "../../base/prepare_outcomes.ts";
import { isAscii } from "../../wire/encodings.ts";
import { mayDependOnClock } from "../syntax/parse_time.ts";
import {
  anyField,
  childList,
  childNode,
  emptyNode,
  type FunctionName,
  flagField,
  functionOf,
  isNode,
  numberField,
  type RelationName,
  relationOf,
  statementsOf,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
  walkTree,
} from "../syntax/parse_tree.ts";
import type { ParseOutcome } from "./analyze.ts";
import { pureFunctions } from "./cache_analysis.ts";
import {
  type Clause,
  castTypeOf,
  clausesOf,
  findNodes,
  hasColumn,
  queryTags,
  visitNodes,
} from "./clauses.ts";
import { reliesOnConstantFolding } from "./constant_folding.ts";
import { guardOf } from "./guard.ts";
import { isReadOnlyBuiltin } from "./session_objects.ts";
import { isBuiltinType } from "./tree_scan.ts";
import { type Assignment, assignmentsOf } from "./value_limits.ts";
import { valuePositionsOf } from "./value_positions.ts";

export type Preparable = {
  /** Each relation that it names, once and as written. CTE names are not relations. */
  readonly tables: readonly RelationName[];
  /** ASCII SQL; see guard.ts. */
  readonly guard: string | undefined;
  /** UTF-8 byte offsets of the constants and parameters where a literal may become a parameter. */
  readonly valuePositions: ReadonlySet<number>;
  /** The highest number of a parameter in another position, or 0. Later ones may stand for literals. */
  readonly lastNonValueParameter: number;
  /** The parameters that are a LIMIT or an OFFSET. */
  readonly limitParameters: readonly number[];
  /** Whether it modifies or locks rows. */
  readonly isWrite: boolean;
  readonly assignments: readonly Assignment[];
};

const unsupportedNodes: ReadonlySet<string> = new Set(["intoClause", "CurrentOfExpr", "MergeStmt"]);
const writeTags: ReadonlySet<string> = new Set([
  "InsertStmt",
  "UpdateStmt",
  "DeleteStmt",
  "LockingClause",
]);
const objectNameTypes =
  /^reg(?:class|collation|config|dictionary|namespace|oper|operator|proc|procedure|role|type)$/;
/** The search for value positions is quadratic in the depth of nested operators. */
const OPERATORS_MAX = 500;

/** `declaredTypes` are the type OIDs of the Parse message. */
export function analyzePreparable(
  sql: string,
  outcome: ParseOutcome,
  declaredTypes: readonly number[],
): Preparable | NotPreparable {
  if (outcome.kind === "not_analysed") return "too_long";
  // The parser stops at a zero byte, and its offsets do not apply to text that is not UTF-8.
  if (outcome.kind === "error" || sql.includes("\0") || !sql.isWellFormed()) return "unsupported";
  const [statement, ...others] = statementsOf(outcome.tree);
  if (statement === undefined || others.length > 0 || !queryTags.has(statement.tag)) {
    return "unsupported";
  }
  const { isSupported, operators, callsUserFunction, namesObject, isWrite, parameters } =
    scan(statement);
  if (!isSupported) return "unsupported";
  if (operators > OPERATORS_MAX) return "too_long";
  if (reliesOnConstantFolding(statement.node, declaredTypes)) return "constant_folding";
  const tables = [...new Map(tablesOf(statement.node, []).map((t) => [t.key, t])).values()];
  if (tables.length === 0 || !tables.every(({ key }) => isAscii(key))) return "unsupported";

  const clauses = clausesOf(statement);
  if (callsUserFunction || clauses.some(hasUnguardedCast)) return "user_function";
  if (namesObject) return "user_type";
  if (mayDependOnClock(sql)) return "relative_time";
  const guard = guardOf(statement, clauses, tables, declaredTypes);
  if (guard !== undefined && !isAscii(guard)) return "unsupported";
  const valuePositions = valuePositionsOf(clauses);
  const numberOf = (parameter: TreeNode) => numberField(parameter, "number");
  const lastNonValueParameter = parameters
    .filter((each) => !valuePositions.has(numberField(each, "location")))
    .reduce((last, each) => Math.max(last, numberOf(each)), 0);
  const limitParameters = clauses
    .flatMap(({ kind, expression }) => (kind === "limit" ? findNodes(expression, "ParamRef") : []))
    .map(numberOf);
  const assignments = isWrite ? assignmentsOf(statement) : [];
  return {
    tables,
    guard,
    valuePositions,
    lastNonValueParameter,
    limitParameters,
    isWrite,
    assignments,
  };
}

function scan(statement: TaggedNode) {
  const found = {
    isSupported: true,
    operators: 0,
    callsUserFunction: false,
    namesObject: false,
    isWrite: false,
  };
  const parameters: TreeNode[] = [];
  visitNodes({ [statement.tag]: statement.node }, (tag, node) => {
    // `RelationName` has no database name.
    if (unsupportedNodes.has(tag) || "catalogname" in node) found.isSupported = false;
    else if (tag === "A_Expr") found.operators++;
    else if (tag === "ParamRef") parameters.push(node);
    else if (writeTags.has(tag)) found.isWrite = true;
    else if (tag === "TypeCast") found.namesObject ||= isUntrackedObjectName(node);
    else if (tag === "FuncCall") found.callsUserFunction ||= !isBuiltinFunction(functionOf(node));
  });
  return { ...found, parameters };
}

/** A constant such as 'app'::regrole keeps its OID when the object is replaced. DDL invalidates plans with a regclass or regconfig. */
function isUntrackedObjectName(cast: TreeNode): boolean {
  const type = castTypeOf(cast).at(-1) ?? "";
  const isArray = "arrayBounds" in (childNode(cast, "typeName") ?? emptyNode);
  const isTracked = !isArray && (type === "regclass" || type === "regconfig");
  const isConstant = unwrap(anyField(cast, "arg"), "A_Const") !== undefined;
  return isConstant && objectNameTypes.test(type) && !isTracked;
}

function isBuiltinFunction(called: FunctionName | undefined): boolean {
  if (called === undefined) return false;
  if (called.schema !== undefined) return called.schema === "pg_catalog";
  return (
    isReadOnlyBuiltin(called) || pureFunctions.has(called.name) || isBuiltinType([called.name])
  );
}

/** The guard detects a replaced type only through a column of that type. */
function hasUnguardedCast({ kind, expression }: Clause): boolean {
  if (kind === "assignment" || hasColumn(expression)) return false;
  return findNodes(expression, "TypeCast").some(
    (cast) =>
      !isBuiltinType(castTypeOf(cast)) && findNodes(anyField(cast, "arg"), "ParamRef").length > 0,
  );
}

/** `outerCtes` are the CTE names that are visible to the query. */
function tablesOf(query: TreeNode, outerCtes: readonly string[]): RelationName[] {
  const withClause = childNode(query, "withClause") ?? emptyNode;
  const ctes = childList(withClause, "ctes").map((c) => unwrap(c, "CommonTableExpr") ?? emptyNode);
  const visible = [...outerCtes, ...ctes.map((cte) => textField(cte, "ctename"))];
  const isRecursive = flagField(withClause, "recursive");
  const tables = ctes.flatMap((cte, index) =>
    tablesOf(cte, isRecursive ? visible : visible.slice(0, outerCtes.length + index)),
  );
  walkTree({ tag: "", node: query }, (field, child) => {
    // FOR UPDATE OF lists aliases.
    if (field === "withClause" || field === "lockedRels") return false;
    if (child !== query && isNode(child) && "withClause" in child) {
      tables.push(...tablesOf(child, visible));
      return false;
    }
    const table = relationOf(child);
    // The target of a write, in the field "relation", is never a CTE.
    if (table !== undefined && (field === "relation" || !visible.includes(table.key))) {
      tables.push(table);
    }
    return true;
  });
  return tables;
}
