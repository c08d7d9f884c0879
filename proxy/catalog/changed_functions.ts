/**
 * Queries that fail if a function is newer than the model. It could be wrongly declared IMMUTABLE,
 * so that cached plans embed one tenant's setting, and the poll finds it only a moment later.
 * They run with a client's search_path, so everything is qualified.
 */
import { FIRST_USER_OID } from "./catalog_filters.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import type { Oid } from "./objects.ts";

const op = (operator: string): string => `OPERATOR(pg_catalog.${operator})`;
const oidOf = (oid: Oid): string => `'${oid}'::pg_catalog.oid`;

/** `since` is an SQL expression for `ModelSource.verifiedBefore`. Old rows can have any negative age. */
const newFunctions = (filter: string, since: string): string => `FROM pg_catalog.pg_proc
  WHERE ${filter} AND CASE WHEN pg_catalog.age(xmin) ${op(">=")} 0 AND pg_catalog.age(xmin) ${op("<=")} pg_catalog.age(${since}::pg_catalog.xid)
    THEN pronamespace::pg_catalog.regnamespace::pg_catalog.text ${op("!~")} '^pg_temp_' END`;

const FAIL = "SELECT pg_catalog.concat('pgpool: function has changed: ', proname)::pg_catalog.int4";

/** Reads every user-defined function. */
export const failIfAnyFunctionChanged = (since: number): string =>
  `${FAIL} ${newFunctions(`oid ${op(">=")} ${oidOf(FIRST_USER_OID)}`, `'${since}'`)}`;

export type FunctionQueries = {
  /** Returns a row where the other fails. */
  readonly find: string;
  readonly fail: string;
};

/** For one plan, which calls `used`. It can also come to call a new function. $1 is `since`. */
export function changedFunctionQueries(
  model: DatabaseModel,
  used: readonly Oid[],
): FunctionQueries {
  const conditions = [
    `oid ${op(">")} ${oidOf(factsOf(model).lastOid)}`,
    ...used.toSorted((a, b) => a - b).map((oid) => `oid ${op("=")} ${oidOf(oid)}`),
  ];
  const from = newFunctions(`(${conditions.join(" OR ")})`, "$1");
  return { find: `SELECT ${from}`, fail: `${FAIL} ${from}` };
}

const factsOf = derived(({ functions }) => ({
  lastOid: [...functions.values()].reduce((last, { oid }) => Math.max(last, oid), FIRST_USER_OID),
}));
