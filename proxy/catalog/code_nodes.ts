/** The nodes and edges of the call graph. */

/**
 * Something that runs code. Relations and calls are identified by `nameKey`, so they match in any
 * schema; functions by OID. indirect_calls.ts describes `mention` and `value`. The last three stand for
 * a computed name.
 */
export type CodeNode =
  | `${"read" | "write" | "call" | "function" | "mention" | "value"}:${string}`
  | "any_read"
  | "any_write"
  | "any_type";

/** `via` describes the trigger, view or policy that makes the call. */
export type Dependency = readonly [from: CodeNode, to: CodeNode, via?: string | undefined];
