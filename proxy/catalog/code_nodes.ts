/** The nodes and edges of the call graph. */
import { type Access, type Reference, rowEvents } from "../../core/sql/analysis/code/references.ts";
import { nameKey } from "./catalog_filters.ts";

/**
 * Something that runs code:
 *
 * - `call:name`, `read:name` and `write:name` stand for the objects with that `nameKey` in any schema.
 * - `access:name\0id` stands for one relation, a built-in function, or the objects that match one reference in source.
 * - `function:oid` is one function.
 * - `any:access` and `any:type` stand for a computed name, and `any:statement` for SQL that is wholly unknown.
 * - indirect_calls.ts describes `mention` and `value`.
 */
export type CodeNode =
  | `${Access | "write" | "function" | "mention" | "value"}:${string}`
  | `any:${Access | "type" | "statement"}`;

/** `via` describes the trigger, view or policy that makes the call. */
export type Dependency = readonly [from: CodeNode, to: CodeNode, via?: string | undefined];

/** DDL counts as a call of a function of this name, which runs the event triggers. */
export const DDL = "(ddl)";
export const ddlReference: Reference = { access: "call", schema: undefined, name: DDL };

export const relationNode = (
  access: Access,
  { name, oid }: { readonly name: string; readonly oid: number },
): CodeNode => `${access}:${nameKey(name)}\0${oid}`;

export const builtinNode = (name: string): CodeNode => `call:${name}\0pg_catalog`;

export const referenceNode = ({ access, schema = "", name }: Reference): CodeNode =>
  `${access}:${nameKey(name)}\0${schema}\0${name}`;

/** The node for the same name in any schema. Undefined unless the node is a relation or a reference. */
export function nameNodeOf(node: CodeNode): CodeNode | undefined {
  const end = node.indexOf("\0");
  if (end < 0) return undefined;
  const access = accessOf(node);
  const name = node.slice(access.length + 1, end);
  return `${access === "call" || access === "read" ? access : "write"}:${name}`;
}

export const accessOf = (node: CodeNode): Access => node.slice(0, node.indexOf(":")) as Access;

/** A write also evaluates the relation's policies or view definition. */
export const writesWith = (read: CodeNode): readonly CodeNode[] =>
  rowEvents.map((event): CodeNode => `${event}:${read.slice("read:".length)}`);
