/** Finds the unlogged tables and sequences whose reset would lose data. */

import type { NodeId } from "../../../core/base/state.ts";
import type { UnloggedTables } from "../../../core/failover/promotion/switchover_warnings.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { type ProbeDeps, ProbeTimeout, reasonOf, withBackend } from "../../server/connection.ts";
import { promotionLogin } from "./promotion_queries.ts";

const DATABASE_TIMEOUT_MS = 10_000;
const TOTAL_TIMEOUT_MS = 30_000;
/** For all tables of a database. */
const SCANS_TIMEOUT_MS = 5000;
const LOCK_TIMEOUT_MS = 100;

/** A connection limit of -2 marks a partly dropped database. */
const DATABASES_SQL = `SELECT datname FROM pg_catalog.pg_database
  WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY 1`;

/** An empty file proves that a table has no rows, without a lock. */
const TABLES_SQL = `SELECT oid::regclass::text, (pg_stat_file(pg_relation_filepath(oid), true)).size > 0
  FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1`;

/**
 * A reset is harmless if every table that uses the sequence is empty afterwards.
 * Function bodies have no entries in pg_depend, so they are searched for the name.
 */
const SEQUENCES_SQL = `WITH unlogged AS (SELECT oid FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u')
  SELECT oid::regclass::text FROM pg_class AS seq
  WHERE relkind = 'S' AND relpersistence = 'u' AND (
    NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = seq.oid
      AND refclassid = classid AND refobjid IN (TABLE unlogged))
    OR EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = seq.oid
      AND NOT (classid = 'pg_attrdef'::regclass
        AND EXISTS (SELECT FROM pg_attrdef WHERE oid = objid AND (adrelid IN (TABLE unlogged)
          OR (pg_stat_file(pg_relation_filepath(adrelid), true)).size = 0))))
    OR EXISTS (SELECT FROM pg_proc WHERE pronamespace <> 'pg_catalog'::regnamespace
      AND strpos(lower(prosrc), lower(seq.relname)) > 0 AND (seq.relname ~ '[^[:alnum:]_]'
        OR lower(seq.relname) = ANY (regexp_split_to_array(lower(prosrc), '[^[:alnum:]_]+'))))) ORDER BY 1`;

/** Succeeds only without input. It exits after one byte, which ends the scan of a large table. */
const EXPECT_NO_INPUT = literal("test $(head -c 1 | wc -c) -eq 0");

/** Checks all databases, unless `databases` is given. */
export async function findUnloggedTables(
  deps: ProbeDeps,
  node: NodeId,
  signal: AbortSignal,
  databases?: readonly string[],
): Promise<readonly UnloggedTables[]> {
  const login = promotionLogin(deps.config());
  const limit = { timeoutMs: DATABASE_TIMEOUT_MS, signal };
  const deadline = performance.now() + TOTAL_TIMEOUT_MS;
  const query = async (database: string) => {
    if (performance.now() >= deadline) throw new ProbeTimeout(TOTAL_TIMEOUT_MS);
    return await withBackend(deps, node, { ...login, database }, limit, queryRelations);
  };
  const listAll = async (on: Backend) =>
    (await queryRows(on, DATABASES_SQL)).map(([name = ""]) => name);
  const names = databases ?? (await withBackend(deps, node, login, limit, listAll));
  const found: UnloggedTables[] = [];
  // One at a time, to use only one of the server's connections.
  for (const database of names) {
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
  const all = await queryRows(backend, TABLES_SQL);
  const sequences = (await queryRows(backend, SEQUENCES_SQL)).map(([name = ""]) => name);
  const deadline = performance.now() + SCANS_TIMEOUT_MS;
  const tables: string[] = [];
  for (const [name = "", hasPages] of all) {
    if (hasPages === "t" && !(await isEmpty(backend, name, deadline))) tables.push(name);
  }
  return { tables, sequences, hasUnloggedTables: all.length > 0 };
}

/**
 * False if the table is locked or the deadline passes. Uses COPY because planning a query can run the
 * table owner's functions as the superuser.
 */
async function isEmpty(backend: Backend, table: string, deadline: number): Promise<boolean> {
  const remainingMs = Math.ceil(deadline - performance.now());
  if (remainingMs <= 0) return false;
  const settings = `SET client_encoding = 'UTF8'; SET lock_timeout = ${LOCK_TIMEOUT_MS};
    SET statement_timeout = ${remainingMs}`;
  const copy = `/* pgpool: fails unless the table is empty */ COPY ${table} TO PROGRAM ${EXPECT_NO_INPUT}`;
  try {
    await queryRows(backend, settings);
    // After a timeout the deadline has passed, so the connection is not used again.
    await queryRows(backend, copy, remainingMs + LOCK_TIMEOUT_MS);
    return true;
  } catch {
    return false;
  }
}
