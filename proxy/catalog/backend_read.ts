import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";
import { type CatalogQuery, inOwnTransaction } from "./catalog_read.ts";

/** Runs catalog queries on an idle connection, with this statement_timeout. */
export const catalogQueryOn =
  (backend: Backend, timeoutMs: number, waitMs = 2 * timeoutMs): CatalogQuery =>
  async (sql) =>
    (await queryRows(backend, inOwnTransaction(sql, timeoutMs), waitMs))[0]?.[0] ?? "";
