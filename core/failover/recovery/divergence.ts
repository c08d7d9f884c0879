/** Decides whether online recovery has removed every difference that an unclean stop may have left. */

/** `node` was replaced by a copy of `source`. */
export type NodeCopy = { readonly node: number; readonly source: number };

/** Whether the data of all nodes derives from one node. `copies` are in chronological order. */
export function haveCommonSource(nodes: readonly number[], copies: readonly NodeCopy[]): boolean {
  const origins = new Map<number, number>();
  const originOf = (node: number) => origins.get(node) ?? node;
  for (const { node, source } of copies) origins.set(node, originOf(source));
  return new Set(nodes.map(originOf)).size <= 1;
}
