/** The server requests of one plan check or poll. They run in a read-only transaction that is rolled back. */
import type { RelationName } from "../../core/sql/syntax/parse_tree.ts";
import { quoteName } from "../../core/sql/syntax/quoting.ts";
import { encodeFrontend, type FrontendMessage } from "../../core/wire/frontend.ts";
import type { Backend } from "../server/backend.ts";
import { callFunction, pipelined, queryPipeline } from "../server/backend_query.ts";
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

/** A parameter value in text format, and the name of its type. */
export type TypedValue = { readonly value: string; readonly type: string };

const STATEMENT = "pgpool_plan_check";
/** Holds the parameter values of a custom plan, as a JSON array. */
const VALUES_SETTING = "pgpool_plan_check.parameters";
const SET_CONFIG_OID = 2078;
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
const useCustomPlan = setLocal({ plan_cache_mode: "force_custom_plan" });
const useUtf8 = setLocal({ client_encoding: "UTF8" });
/** Catalog statistics may be stale, and the client may have disabled index scans. */
const catalogSettings = setLocal({
  search_path: "pg_catalog, pg_temp",
  enable_indexscan: "on",
  enable_seqscan: "off",
  max_parallel_workers_per_gather: "0",
});
const readSettings = pipelined(`SELECT ${FINGERPRINT_SQL},
  pg_catalog.current_setting('log_parameter_max_length', true),
  pg_catalog.current_setting('log_min_duration_statement')`);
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

/** Keeps the settings of a catalog query from later plans. */
const savepoint = pipelined("SAVEPOINT pgpool_catalog");
const rollbackToSavepoint = pipelined("ROLLBACK TO pgpool_catalog");

/** EXECUTE keeps the SQL out of pg_stat_statements. */
function explain(options: string, parameters: readonly string[]): Uint8Array {
  const list = parameters.length === 0 ? "" : `(${parameters})`;
  return pipelined(`EXPLAIN (${options}) EXECUTE ${STATEMENT}${list}`);
}

/** A generic plan ignores its parameters. */
const nulls = (count: number): readonly string[] => Array(count).fill("NULL");

const storedValue = (index: number): string =>
  `pg_catalog.json_array_element_text(pg_catalog.current_setting('${VALUES_SETTING}')::pg_catalog.json, ${index})`;

const replaceStatement = (sql: string, parameterTypes: readonly number[]) => [
  close,
  encodeFrontend({ kind: "Parse", statement: STATEMENT, sql, parameterTypes }),
];

/** `end` must follow any other call. */
export class PlanTransaction {
  readonly #backend: Backend;
  /** Sent before the first request. */
  #opening = [begin, checkSettings];
  /** The server sent a notice or a warning. */
  hasNotice = false;

  constructor(backend: Backend) {
    this.#backend = backend;
  }

  /** Omits the names that are not relations, such as those of CTEs. */
  async prepare(parse: ParseMessage, tables: readonly RelationName[]) {
    const names = JSON.stringify([...new Set(tables.map(quoteRelation))]);
    const { results, parameterTypes } = await this.#send([
      encodeFrontend({ ...parse, statement: STATEMENT }),
      describe,
      ...this.#toUtf8,
      readSettings,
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
    const [text = "", parameterLength = "-1", minDuration] = results.at(-2)?.[0] ?? [];
    const fingerprint = parseFingerprint(text);
    const hidesValues = parameterLength !== "-1" && (fingerprint.logs.read || minDuration === "0");
    return { parameterTypes, relations, fingerprint, hidesValues };
  }

  /** Returns the generic plan of the prepared statement as JSON. */
  async explain(parameterCount: number): Promise<string> {
    const { results } = await this.#send([explain("FORMAT JSON, VERBOSE", nulls(parameterCount))]);
    return results[0]?.[0]?.[0] ?? "";
  }

  /** Returns the plans of these variants of the statement, which they replace. */
  async explainVariants(
    variants: readonly string[],
    parameterTypes: readonly number[],
  ): Promise<readonly string[]> {
    if (variants.length === 0) return [];
    const { results } = await this.#send(
      variants.flatMap((sql) => [
        ...replaceStatement(sql, parameterTypes),
        explain("FORMAT JSON", nulls(parameterTypes.length)),
      ]),
    );
    return results.map((rows) => rows[0]?.[0] ?? "");
  }

  /**
   * Returns the custom plan of this variant for a client's values, with NULL for the missing ones.
   * No generic plan can be requested afterwards. The server could log values in SQL or in a Bind,
   * so they are passed in a local setting.
   */
  async explainCustom(
    sql: string,
    parameterTypes: readonly number[],
    values: readonly (TypedValue | undefined)[],
  ): Promise<string> {
    const json = JSON.stringify(values.map((each) => each?.value));
    const assignment = [VALUES_SETTING, json, "true"];
    await callFunction(this.#backend, SET_CONFIG_OID, assignment, RESPONSE_TIMEOUT_MS);
    const parameters = values.map((each, i) => (each ? `${storedValue(i)}::${each.type}` : "NULL"));
    const { results } = await this.#send([
      useCustomPlan,
      ...replaceStatement(sql, parameterTypes),
      explain("FORMAT JSON", parameters),
    ]);
    return results.at(-1)?.[0]?.[0] ?? "";
  }

  async queryCatalog(sql: string, value: string) {
    const query = [savepoint, catalogSettings, pipelined(sql, [value]), rollbackToSavepoint];
    const { results } = await this.#send([...this.#toUtf8, ...query]);
    return results.at(-2) ?? [];
  }

  async end(): Promise<void> {
    await this.#send([close, rollback]);
  }

  get #toUtf8(): readonly Uint8Array[] {
    const status = this.#backend.parameters.get("client_encoding");
    const isUtf8 = status && Buffer.from(status).toString("latin1").endsWith("\0UTF8\0");
    return isUtf8 ? [] : [useUtf8];
  }

  async #send(messages: readonly Uint8Array[]) {
    const request = [...this.#opening, ...messages];
    this.#opening = [];
    const response = await queryPipeline(this.#backend, request, RESPONSE_TIMEOUT_MS);
    this.hasNotice ||= response.hasNotice;
    return response;
  }
}
