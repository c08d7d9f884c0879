/** Recognizes a SELECT that consists of one call of a built-in function. */
import {
  anyField,
  childList,
  emptyNode,
  functionOf,
  type TaggedNode,
  type TreeNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";

export type BareCall = {
  readonly name: string;
  readonly call: TreeNode;
  /** Empty without AS. */
  readonly alias: string;
};

/** A SELECT with any other field may succeed without making its call, or omit its result. */
const bareSelectFields: ReadonlySet<string> = new Set(["targetList", "limitOption", "op"]);

export function bareCallOf({ tag, node }: TaggedNode): BareCall | undefined {
  if (tag !== "SelectStmt") return undefined;
  const targets = childList(node, "targetList");
  const target = unwrap(targets[0], "ResTarget") ?? emptyNode;
  const call = unwrap(anyField(target, "val"), "FuncCall");
  if (call === undefined || targets.length > 1) return undefined;
  const { name = "", schema = "pg_catalog" } = functionOf(call) ?? {};
  if (schema !== "pg_catalog" || Object.keys(node).some((field) => !bareSelectFields.has(field)))
    return undefined;
  return { name, call, alias: textField(target, "name") };
}
