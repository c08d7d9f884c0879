/** Finds the unlogged tables that hold data, and the unlogged sequences, in every database of a server. */

import type { NodeId } from "../../../core/base/state.ts";
import type { UnloggedTables } from "../../../core/failover/promotion/switchover_warnings.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { type ProbeDeps, ProbeTimeout, reasonOf, withBackend } from "../../server/connection.ts";
import { promotionLogin } from "./promotion_queries.ts";

const DATABASE_TIMEOUT_MS = 10_000;
const TOTAL_TIMEOUT_MS = 30_000;

/** A connection limit of -2 marks a partly dropped database. */
const DATABASES_SQL = `SELECT datname FROM pg_catalog.pg_database
  WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY 1`;

/**
 * Uses the file size: a query on the table would wait for locks, and planning it can run its owner's
 * functions as the superuser.
 */
const TABLES_SQL = `SELECT oid::regclass::text FROM pg_class
  WHERE relkind = 'r' AND relpersistence = 'u'
    AND (pg_stat_file(pg_relation_filepath(oid), true)).size > 0 ORDER BY 1`;

/** The reset of an unlogged table's own sequence is harmless, because the table is emptied too. */
const SEQUENCES_SQL = `SELECT oid::regclass::text FROM pg_class AS seq
  WHERE relkind = 'S' AND relpersistence = 'u' AND NOT EXISTS (
    SELECT FROM pg_depend JOIN pg_class AS owner ON owner.oid = refobjid
    WHERE classid = 'pg_class'::regclass AND refclassid = classid AND objid = seq.oid
      AND owner.relpersistence = 'u') ORDER BY 1`;

export async function findUnloggedTables(
  deps: ProbeDeps,
  node: NodeId,
  signal: AbortSignal,
): Promise<readonly UnloggedTables[]> {
  const login = promotionLogin(deps.config());
  const limit = { timeoutMs: DATABASE_TIMEOUT_MS, signal };
  const deadline = performance.now() + TOTAL_TIMEOUT_MS;
  const query = async (database: string) => {
    if (performance.now() >= deadline) throw new ProbeTimeout(TOTAL_TIMEOUT_MS);
    return await withBackend(deps, node, { ...login, database }, limit, queryRelations);
  };
  const rows = await withBackend(deps, node, login, limit, (on) => queryRows(on, DATABASES_SQL));
  const found: UnloggedTables[] = [];
  // One at a time, to use only one of the server's connections.
  for (const [database = ""] of rows) {
    try {
      found.push({ database, ...(await query(database)) });
    } catch (error) {
      found.push({ database, error: reasonOf(error) });
    }
  }
  return found;
}

async function queryRelations(backend: Backend) {
  // The owner of the database can set defaults for both.
  await queryRows(backend, "SET search_path = pg_catalog, pg_temp; SET ROLE NONE");
  const names = async (sql: string) => (await queryRows(backend, sql)).map(([name = ""]) => name);
  return { tables: await names(TABLES_SQL), sequences: await names(SEQUENCES_SQL) };
}
