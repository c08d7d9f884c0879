/** The server requests of one plan check. They run in a read-only transaction that is rolled back. */
import type { RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import { quoteName } from "../../../core/sql/syntax/quoting.ts";
import { encodeFrontend, type FrontendMessage } from "../../../core/wire/frontend.ts";
import type { Backend } from "../../backend/backend.ts";
import { pipelined, queryPipeline } from "../../backend/backend_query.ts";
import { FINGERPRINT_SQL, parseFingerprint } from "./fingerprint.ts";

export type ParseMessage = Extract<FrontendMessage, { kind: "Parse" }>;

export type ResolvedRelation = {
  readonly oid: string;
  /** As pg_identify_object reports it, such as `table` or `view`. */
  readonly type: string;
  readonly schema: string;
  /** The name is unqualified, and an earlier schema of search_path could hide it. */
  readonly mayBeHidden: boolean;
  readonly hasRowSecurity: boolean;
};

const STATEMENT = "pgpool_plan_check";
const RESPONSE_TIMEOUT_MS = 10_000;
const PG_CLASS_OID = 1259;

function setLocal(settings: Readonly<Record<string, string>>): Uint8Array {
  const calls = Object.entries(settings).map(
    ([name, value]) => `pg_catalog.set_config('${name}', '${value}', true)`,
  );
  return pipelined(`SELECT ${calls.join(", ")}`);
}

// A standby rejects SERIALIZABLE, which may be the client's default.
const begin = pipelined("BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY");
const checkSettings = setLocal({
  plan_cache_mode: "force_generic_plan",
  jit: "off",
  lock_timeout: "100ms",
  statement_timeout: "5s",
  idle_in_transaction_session_timeout: "0",
  client_min_messages: "notice",
});
const useUtf8 = setLocal({ client_encoding: "UTF8" });
/** Catalog statistics may be stale, and the client may have disabled index scans. */
const catalogSettings = setLocal({
  search_path: "pg_catalog, pg_temp",
  enable_indexscan: "on",
  enable_seqscan: "off",
  max_parallel_workers_per_gather: "0",
});
const readFingerprint = pipelined(`SELECT ${FINGERPRINT_SQL}`);
const describe = encodeFrontend({ kind: "Describe", target: "S", name: STATEMENT });
const close = encodeFrontend({ kind: "Close", target: "S", name: STATEMENT });
const rollback = pipelined("ROLLBACK");

/** Runs with the client's search_path, so everything is qualified. Reads only system caches. */
const RESOLVE = `
  SELECT id::pg_catalog.oid, object.type, object.schema,
    object.schema OPERATOR(pg_catalog.=) pg_catalog.quote_ident(
      (pg_catalog.array_remove(pg_catalog.current_schemas(false), 'pg_catalog'))[1]),
    pg_catalog.row_security_active(id::pg_catalog.oid), written
  FROM pg_catalog.json_array_elements_text($1) written, pg_catalog.to_regclass(written) id,
    pg_catalog.pg_identify_object(${PG_CLASS_OID}, id::pg_catalog.oid, 0) object`;

const quoteRelation = ({ schema, name }: RelationName): string =>
  schema === undefined ? quoteName(name) : `${quoteName(schema)}.${quoteName(name)}`;

/** Call `prepare`, `explain` and `queryCatalog` in this order, and always `end`. */
export class PlanTransaction {
  readonly #backend: Backend;
  #hasCatalogSettings = false;
  /** The server sent a notice or a warning. */
  hasNotice = false;

  constructor(backend: Backend) {
    this.#backend = backend;
  }

  /** Omits the names that are not relations, such as those of CTEs. */
  async prepare(parse: ParseMessage, tables: readonly RelationName[]) {
    const names = JSON.stringify([...new Set(tables.map(quoteRelation))]);
    const { results, parameterTypes } = await this.#send([
      begin,
      checkSettings,
      encodeFrontend({ ...parse, statement: STATEMENT }),
      describe,
      ...(this.#usesUtf8 ? [] : [useUtf8]),
      readFingerprint,
      pipelined(RESOLVE, [names]),
    ]);
    const unqualified = tables.filter(({ schema }) => schema === undefined).map(quoteRelation);
    const relations = (results.at(-1) ?? []).flatMap(
      ([oid, type = "", schema = "", isInFirstSchema, hasRowSecurity, name = ""]) => {
        if (oid === undefined) return [];
        const mayBeHidden = unqualified.includes(name) && isInFirstSchema !== "t";
        return { oid, type, schema, mayBeHidden, hasRowSecurity: hasRowSecurity === "t" };
      },
    ) satisfies readonly ResolvedRelation[];
    const fingerprint = parseFingerprint(results.at(-2)?.[0]?.[0] ?? "");
    return { parameterTypes, relations, fingerprint };
  }

  /** Returns the generic plan as JSON. */
  async explain(parameterCount: number): Promise<string> {
    const values = parameterCount === 0 ? "" : `(${Array(parameterCount).fill("NULL")})`;
    const sql = `EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE ${STATEMENT}${values}`;
    const { results } = await this.#send([pipelined(sql)]);
    return results[0]?.[0]?.[0] ?? "";
  }

  async queryCatalog(sql: string, value: string) {
    const settings = this.#hasCatalogSettings ? [] : [catalogSettings];
    this.#hasCatalogSettings = true;
    const { results } = await this.#send([...settings, pipelined(sql, [value])]);
    return results.at(-1) ?? [];
  }

  async end(): Promise<void> {
    await this.#send([close, rollback]);
  }

  get #usesUtf8(): boolean {
    const status = this.#backend.parameters.get("client_encoding");
    return status !== undefined && Buffer.from(status).toString("latin1").endsWith("\0UTF8\0");
  }

  async #send(messages: readonly Uint8Array[]) {
    const response = await queryPipeline(this.#backend, messages, RESPONSE_TIMEOUT_MS);
    this.hasNotice ||= response.hasNotice;
    return response;
  }
}
