/**
 * Empty collections for sessions. Most sessions never add anything to most of their collections, and
 * thousands of empty ones take much memory. So a session begins with these, which all sessions share. It
 * calls `ownMap` or `ownSet` before it adds something.
 */

class SharedEmptyMap extends Map<never, never> {
  override set(): never {
    throw new Error("this Map belongs to all sessions");
  }
}

class SharedEmptySet extends Set<never> {
  override add(): never {
    throw new Error("this Set belongs to all sessions");
  }
}

export const emptyMap: Map<never, never> = new SharedEmptyMap();
export const emptySet: Set<never> = new SharedEmptySet();

/** The map itself, or a new one in the place of the shared one. */
export const ownMap = <K, V>(map: Map<K, V>): Map<K, V> => (map === emptyMap ? new Map() : map);
export const ownSet = <T>(set: Set<T>): Set<T> => (set === emptySet ? new Set() : set);

/** Adds the item to a list that is undefined until it has one, as an empty array takes 64 bytes. */
export function withItem<T>(list: T[] | undefined, item: T): T[] {
  if (list === undefined) return [item];
  list.push(item);
  return list;
}
