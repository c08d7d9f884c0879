/**
 * DDL can change stored values without replicating them, as ADD COLUMN with a default does. So the
 * subscriber records the column versions at which the rows of each table were known to be equal.
 */

import { tablesToMove } from "./checks.ts";
import type { DatabasePair, TableFacts } from "./facts.ts";

/** The same in both directions, so that the reverse subscription can record it. */
export function versionsOf(
  { source, target }: DatabasePair,
  tables: readonly TableFacts[] = tablesToMove(source),
): Record<string, string> {
  const copies = new Map(target?.tables.map(({ name, version }) => [name, version]));
  return Object.fromEntries(
    tables.map(({ name, version }) => [name, [version, copies.get(name)].toSorted().join(" ")]),
  );
}

/** The tables whose columns were altered on either cluster since they were copied or compared. */
export function alteredTables(pair: DatabasePair): readonly TableFacts[] {
  const versions = versionsOf(pair);
  return tablesToMove(pair.source).filter(
    ({ name }) => versions[name] !== pair.target?.verified[name],
  );
}
