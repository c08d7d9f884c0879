/**
 * Makes a database reject writes from everyone but logical replication. Triggers are used because a
 * client can override default_transaction_read_only, and a superuser ignores privileges. They are
 * installed inactive, so that fencing only replaces two functions and locks no table.
 */

import { setTimeout as delay } from "node:timers/promises";
import { literal } from "../../core/sql/syntax/quoting.ts";
import { IN_THIS_DATABASE, qualifiedName, readState, USER_RELATIONS } from "./inventory.ts";
import { BYPASS_SETTING, type Session } from "./session.ts";

/** Only replication workers have no query text. */
const REJECT = `IF (current_setting('session_replication_role') <> 'replica' OR current_query() IS NOT NULL)
    AND NOT (COALESCE(current_setting('${BYPASS_SETTING}', true), '') = 'on'
      AND has_schema_privilege(session_user, 'pgpool_move', 'CREATE')) THEN
  RAISE read_only_sql_transaction USING
    MESSAGE = 'cannot write to a database that is fenced by "pgpool move"',
    HINT = 'Connect to the other cluster. For maintenance, a superuser can set ${BYPASS_SETTING} to on.';
END IF;`;

const functionsSql = (check: string) => `
  CREATE OR REPLACE FUNCTION pgpool_move.check_write() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN ${check} RETURN NULL; END$$;
  CREATE OR REPLACE FUNCTION pgpool_move.check_ddl() RETURNS event_trigger LANGUAGE plpgsql
    AS $$BEGIN ${check} END$$`;

const HAS_TRIGGER =
  "EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'pgpool_move')";

/** Creates the schema `pgpool_move`, which has no effect on clients. */
export async function prepare(session: Session): Promise<void> {
  if ((await readState(session)).isPrepared) return;
  await session.rows(`CREATE SCHEMA pgpool_move;
    CREATE TABLE pgpool_move.markers (token text); ${functionsSql("")}`);
}

/** One transaction per table, so that no client waits for long. */
export async function installTriggers(session: Session): Promise<void> {
  const tables = await session.rows(`SELECT n.nspname, c.relname FROM ${USER_RELATIONS}
    WHERE c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM pg_trigger
      WHERE tgrelid = c.oid AND tgname = 'pgpool_move' AND tgenabled = 'A')`);
  for (const name of tables.map(qualifiedName)) {
    const exists = await session.test(
      `${HAS_TRIGGER} FROM pg_class c WHERE oid = ${literal(name)}::regclass`,
    );
    const create = `CREATE TRIGGER pgpool_move BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ${name}
      FOR EACH STATEMENT EXECUTE FUNCTION pgpool_move.check_write();`;
    await session.rows(
      `${exists ? "" : create} ALTER TABLE ONLY ${name} ENABLE ALWAYS TRIGGER pgpool_move`,
    );
  }
  if (await session.test("EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'pgpool_move')"))
    return;
  await session.rows(`CREATE EVENT TRIGGER pgpool_move ON ddl_command_start EXECUTE FUNCTION pgpool_move.check_ddl();
    ALTER EVENT TRIGGER pgpool_move ENABLE ALWAYS`);
}

export async function setFenced(session: Session, isFenced: boolean): Promise<void> {
  await session.rows(functionsSql(isFenced ? REJECT : ""));
}

/** Waits for the transactions, also prepared ones, that passed the triggers before the fence. */
export async function waitForWriters(session: Session): Promise<void> {
  // A transaction that is prepared meanwhile keeps its virtual transaction ID.
  const writers = `SELECT DISTINCT virtualtransaction FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid)
    WHERE l.database = ${IN_THIS_DATABASE} AND l.locktype IN ('relation', 'object')
      AND l.mode NOT IN ('AccessShareLock', 'RowShareLock')
      AND a.backend_type IS DISTINCT FROM 'autovacuum worker'`;
  let pending = new Set(await session.column(writers));
  while (pending.size > 0) {
    await delay(10);
    pending = pending.intersection(new Set(await session.column(writers)));
  }
}

export async function removeFence(session: Session): Promise<void> {
  const tables = await session.rows(
    `SELECT n.nspname, c.relname FROM ${USER_RELATIONS} WHERE ${HAS_TRIGGER}`,
  );
  for (const name of tables.map(qualifiedName))
    await session.rows(`DROP TRIGGER pgpool_move ON ${name}`);
  await session.rows(
    "DROP EVENT TRIGGER IF EXISTS pgpool_move; DROP SCHEMA IF EXISTS pgpool_move CASCADE",
  );
}
