/** Remembers the optional queries that a server refuses, since each attempt logs an error there. */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { Clock } from "../../../core/base/ports.ts";
import type { Backend } from "../../server/backend.ts";
import type { queryRows } from "../../server/backend_query.ts";
import { isSerializableStandby } from "../../server/connection.ts";

export type Query = (backend: Backend, sql: string) => ReturnType<typeof queryRows>;

/** insufficient_privilege, undefined_function, undefined_table and feature_not_supported. */
const PERMANENT_ERRORS = ["42501", "42883", "42P01", "0A000"];
/** A GRANT is noticed after this time, or after a reload. */
const RETRY_MS = 300_000;

/** The result rejects like `query`, but repeats a recent refusal without asking the server. */
export function rememberRefusals(query: Query, config: () => object, clock: Clock): Query {
  const refusals = new Map<string, { error: BackendRefused; config: object; until: number }>();
  return async (backend, sql) => {
    const key = `${backend.node} ${sql}`;
    const last = refusals.get(key);
    if (last?.config === config() && clock() < last.until) throw last.error;
    try {
      return await query(backend, sql);
    } catch (error) {
      if (isPermanent(error))
        refusals.set(key, { error, config: config(), until: clock() + RETRY_MS });
      throw error;
    }
  };
}

export const isPermanent = (error: unknown): error is BackendRefused =>
  error instanceof BackendRefused &&
  PERMANENT_ERRORS.includes(error.code ?? "") &&
  !isSerializableStandby(error);
