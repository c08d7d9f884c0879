/** Finds out whether a sequence has CACHE above 1. The query is separate, since it needs another privilege. */
import { type CatalogRead, queryJson } from "./catalog_read.ts";

/** An SQL expression. All users share the result, so PUBLIC needs the privilege. */
export const canReadSequencesSql =
  "has_table_privilege('public', to_regclass('pg_catalog.pg_sequence'), 'SELECT') IS TRUE";

const cachedSql = "SELECT to_json(EXISTS (SELECT FROM pg_sequence WHERE seqcache > 1))";

export function* mayHaveCachedSequences(canRead: boolean): CatalogRead<boolean> {
  return !canRead || (yield* queryJson<boolean>(cachedSql));
}
