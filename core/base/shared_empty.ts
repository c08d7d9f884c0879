/**
 * Shared empty collections, which save memory because most per-session collections stay empty. Call
 * `writableMap` or `writableSet` before inserting.
 */

class SharedEmptyMap extends Map<never, never> {
  override set(): never {
    throw new Error("cannot modify the shared empty Map");
  }
}

class SharedEmptySet extends Set<never> {
  override add(): never {
    throw new Error("cannot modify the shared empty Set");
  }
}

export const emptyMap: Map<never, never> = new SharedEmptyMap();
export const emptySet: Set<never> = new SharedEmptySet();

/** Replaces the shared empty map with a new one. */
export const writableMap = <K, V>(map: Map<K, V>): Map<K, V> =>
  map === emptyMap ? new Map() : map;
export const writableSet = <T>(set: Set<T>): Set<T> => (set === emptySet ? new Set() : set);

/** Appends to a lazily allocated list; an empty array takes 64 bytes. */
export function withItem<T>(list: T[] | undefined, item: T): T[] {
  if (list === undefined) return [item];
  list.push(item);
  return list;
}
