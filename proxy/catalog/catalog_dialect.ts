/**
 * Adapts catalog queries to a server without PostgreSQL's transaction IDs, such as YugabyteDB. There,
 * a hash of each row replaces its xmin. Queries must qualify xmin with the name of the relation.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import { isUnsupported } from "./catalog_errors.ts";
import type { CatalogQuery } from "./catalog_read.ts";
import { currentSnapshot } from "./snapshot_cache.ts";

/** An SQL expression: the `Position` of a catalog row. */
export const positionOf = (row: string): string =>
  `ARRAY[${row}.xmin::text::int8, ${row}.cmin::text::int8]`;

/** The order of changes is unknown, so each type counts as newer than the functions that use it. */
const withoutTransactionIds = (sql: string): string =>
  sql
    .replaceAll(positionOf("pg_proc"), "ARRAY[0, 0]")
    .replace(/ARRAY\[\w+\.xmin::text::int8, \w+\.cmin::text::int8\]/g, "ARRAY[0, 1]")
    .replace(/(\w+)\.xmin\b/g, "hashtext($1::text)")
    .replaceAll(currentSnapshot, "NULL");

export class CatalogDialect {
  readonly #onDetected: (error: BackendRefused) => void;
  hasTransactionIds = true;

  constructor(onDetected: (error: BackendRefused) => void) {
    this.#onDetected = onDetected;
  }

  adapt(sql: string): string {
    return this.hasTransactionIds ? sql : withoutTransactionIds(sql);
  }

  /** Detects the dialect: a query that the server does not support is repeated without transaction IDs. */
  on(query: CatalogQuery): CatalogQuery {
    return async (sql) => {
      const first = this.adapt(sql);
      try {
        return await query(first);
      } catch (error) {
        if (!(error instanceof BackendRefused && isUnsupported(error))) throw error;
        const second = withoutTransactionIds(sql);
        if (second === first) throw error;
        const value = await query(second);
        if (this.hasTransactionIds) this.#onDetected(error);
        this.hasTransactionIds = false;
        return value;
      }
    };
  }
}
