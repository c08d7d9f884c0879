/** Runs pgpool's own SQL on a connection that may have a client's settings. */
import { BackendRefused } from "../../core/auth/client.ts";
import type { Backend } from "./backend.ts";
import { queryRows } from "./backend_query.ts";

export const QUERY_TIMEOUT_MS = 10_000;

const QUERY_CANCELED = "57014";
const INSUFFICIENT_PRIVILEGE = "42501";
const TIMED_ATTEMPTS = 2;
const ATTEMPTS_MAX = 8;
/** statement_timeout applies separately to each statement in a query string. */
const DISABLE_TIMEOUT = "SHOW statement_timeout; SET LOCAL statement_timeout = 0; ";

export type Row = readonly (string | undefined)[];

export const isPermissionDenied = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === INSUFFICIENT_PRIVILEGE;

/**
 * Returns the last row. Retries if a late cancel request or the client's statement_timeout cancels
 * the query. Later attempts disable the timeout and return its value.
 */
export async function internalQuery(
  backend: Backend,
  sql: string,
): Promise<{ readonly row: Row | undefined; readonly timeout: string | undefined }> {
  for (let attempt = 1; ; attempt++) {
    const isUntimed = attempt > TIMED_ATTEMPTS;
    try {
      const rows = await queryRows(
        backend,
        isUntimed ? DISABLE_TIMEOUT + sql : sql,
        QUERY_TIMEOUT_MS,
      );
      return { row: rows.at(-1), timeout: isUntimed ? rows[0]?.[0] : undefined };
    } catch (error) {
      const isCancelled = error instanceof BackendRefused && error.code === QUERY_CANCELED;
      if (!isCancelled || attempt === ATTEMPTS_MAX) throw error;
    }
  }
}

/**
 * The first row; undefined if the server returns an error. The client's role may lack the privilege
 * to read a setting, or its statement_timeout may cancel the query.
 */
export async function rowUnlessRefused(query: Promise<readonly Row[]>): Promise<Row | undefined> {
  try {
    return (await query)[0];
  } catch (error) {
    if (error instanceof BackendRefused) return undefined;
    throw error;
  }
}
