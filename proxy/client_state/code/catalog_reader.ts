/** Reads a database's stored code through one connection. */
import { BackendRefused } from "../../../core/auth/client.ts";
import type { Backend } from "../../backend/backend.ts";
import { queryRows } from "../../backend/backend_query.ts";
import { QUERY_TIMEOUT_MS } from "../internal_query.ts";
import { SET_READ_COMMITTED } from "../settings/session_settings.ts";
import { type CodeSummary, codeSummarySql, parseCodeSummary } from "./code_summary.ts";
import type { FunctionReader } from "./function_cache.ts";
import { readFunctions, type StoredFunction } from "./stored_functions.ts";

/**
 * The server must time out before pgpool does, or the connection is lost. JIT would cost more than
 * it saves. Returns one row.
 */
const CATALOG_QUERY_LIMITS = `SET LOCAL statement_timeout = ${QUERY_TIMEOUT_MS / 2}; SELECT CASE
  WHEN pg_catalog.current_setting('jit', true) IS NOT NULL THEN pg_catalog.set_config('jit', 'off', true) END`;
/** Prevents user-defined operators and functions from shadowing built-in ones. */
const SAFE_SEARCH_PATH = "SET LOCAL search_path = pg_catalog, pg_temp";

export class CatalogReader implements FunctionReader {
  readonly #backend: Backend;

  constructor(backend: Backend) {
    this.#backend = backend;
  }

  async summary(): Promise<CodeSummary | undefined> {
    const [row] = (await this.#read(codeSummarySql)) ?? [];
    return row && parseCodeSummary(row);
  }

  functions(names: readonly string[]): Promise<readonly StoredFunction[] | undefined> {
    return readFunctions(names, (sql) => this.#read(sql));
  }

  /** Runs an optional and possibly slow catalog lookup. */
  async #read(sql: string) {
    try {
      const rows = await queryRows(
        this.#backend,
        `${SET_READ_COMMITTED}; ${SAFE_SEARCH_PATH}; ${CATALOG_QUERY_LIMITS}; ${sql}`,
        QUERY_TIMEOUT_MS,
      );
      return rows.slice(1);
    } catch (error) {
      if (!(error instanceof BackendRefused)) this.#backend.close();
      return undefined;
    }
  }
}
