/**
 * Queries that fail if a function is newer than the model. It could be wrongly declared IMMUTABLE,
 * so that cached plans embed one tenant's setting, and the poll finds it only a moment later.
 * They run with a client's search_path, so everything is qualified.
 */
import { FIRST_USER_OID } from "./catalog_filters.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import type { Oid } from "./objects.ts";
import { settingClass, settingClassOf } from "./setting_classes.ts";

/** Each costs an index lookup in every execution. */
const TENANT_READERS_MAX = 32;

const op = (operator: string): string => `OPERATOR(pg_catalog.${operator})`;
const ageOf = (xid: string): string => `pg_catalog.age(${xid}::pg_catalog.xid)`;

/** age() is relative to the transaction's first call, so later commits have a negative age, as old rows can. */
const nextXid = `(pg_catalog.txid_snapshot_xmax(pg_catalog.txid_current_snapshot()) ${op("%")} 4294967296)::pg_catalog.text`;

const FAIL = "SELECT pg_catalog.concat('pgpool: function has changed: ', proname)::pg_catalog.int4";

export type FunctionQueries = {
  /** Returns a row where the other fails. */
  readonly find: string;
  readonly fail: string;
};

/**
 * Covers new functions, those in `used`, and those that read a tenant, which a plan can come to call.
 * `since` is an SQL expression for `ModelSource.verifiedBefore`.
 */
export function changedFunctionQueries(
  model: DatabaseModel,
  used: readonly Oid[],
  since = "$1",
): FunctionQueries {
  const { lastOid, tenantReaders } = factsOf(model);
  const oids = [...new Set([...used, ...(tenantReaders ?? [])])].sort((a, b) => a - b);
  const conditions = [`${op(">")} '${lastOid}'`, ...oids.map((oid) => `${op("=")} '${oid}'`)];
  const from = `FROM pg_catalog.pg_proc
  WHERE (${conditions.map((each) => `oid ${each}::pg_catalog.oid`).join(" OR ")})
    AND CASE WHEN ${ageOf("xmin")} ${op("<=")} ${ageOf(since)} AND ${ageOf("xmin")} ${op(">=")} ${ageOf(nextXid)}
    THEN pronamespace::pg_catalog.regnamespace::pg_catalog.text ${op("!~")} '^pg_temp_' END`;
  return { find: `SELECT ${from}`, fail: `${FAIL} ${from}` };
}

/** False if there are too many for the queries. */
export const coversTenantReaders = (model: DatabaseModel): boolean =>
  factsOf(model).tenantReaders !== undefined;

const factsOf = derived((model) => {
  const all = [...model.functions.values()];
  const readers = all.filter(
    (each) =>
      !each.extension &&
      [each, ...model.codeOfFunction(each).map(({ properties }) => properties)]
        .flatMap((properties) => properties?.readSettings ?? [])
        .some((name) => settingClassOf(name) & settingClass.tenant),
  );
  return {
    lastOid: all.reduce((last, { oid }) => Math.max(last, oid), FIRST_USER_OID),
    tenantReaders: readers.length > TENANT_READERS_MAX ? undefined : readers.map(({ oid }) => oid),
  };
});
