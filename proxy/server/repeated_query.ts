/** An internal query that is prepared once a connection has run it often. */
import { BackendRefused } from "../../core/auth/client.ts";
import type { Backend } from "./backend.ts";
import { queryPrepared, queryRows } from "./backend_query.ts";

/** A prepared statement uses server memory and is visible to clients, so a rare query gets none. */
const PREPARE_THRESHOLD = 16;
const UNDEFINED_STATEMENT = "26000";

export class RepeatedQuery {
  readonly #name: string;
  #runCount = 0;

  constructor(name: string) {
    this.#name = name;
  }

  get isPrepared(): boolean {
    return this.#runCount > PREPARE_THRESHOLD;
  }

  onDeallocated(): void {
    this.#runCount = 0;
  }

  /** Like `queryRows`. `backend` and `sql` must be the same in every call. */
  async run(backend: Backend, sql: string, timeoutMs: number): ReturnType<typeof queryRows> {
    const statement = { name: this.#name, sql: this.isPrepared ? undefined : sql };
    this.#runCount++;
    try {
      if (this.isPrepared) return await queryPrepared(backend, statement, [], timeoutMs);
    } catch (error) {
      if (!(error instanceof BackendRefused) || error.code !== UNDEFINED_STATEMENT) throw error;
      this.onDeallocated();
    }
    return await queryRows(backend, sql, timeoutMs);
  }
}
