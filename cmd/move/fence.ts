/**
 * Makes a database reject writes from everyone but logical replication. Triggers are used because a
 * client can override default_transaction_read_only, and a superuser ignores privileges. The cluster
 * in use must not keep them: pg_dump would include them, and only a superuser could restore that dump.
 */

import { qualifiedName, USER_RELATIONS } from "./inventory.ts";
import { BYPASS_SETTING, type Session } from "./session.ts";

const TABLES_PER_TRANSACTION = 50;

/** Only background workers have no query text. */
const REJECT = `IF (current_setting('session_replication_role') <> 'replica' OR current_query() IS NOT NULL)
    AND NOT (COALESCE(current_setting('${BYPASS_SETTING}', true), '') = 'on'
      AND has_schema_privilege(session_user, 'pgpool_move', 'CREATE')) THEN
  RAISE read_only_sql_transaction USING
    MESSAGE = 'cannot write to a database that is fenced by "pgpool move"',
    HINT = 'Connect to the other cluster. For maintenance, a superuser can set ${BYPASS_SETTING} to on.';
END IF;`;

/**
 * pg_cron's launcher updates its log at startup, and would restart every second if that failed.
 * Its INSERT must still fail, because that keeps a job from running on both clusters.
 */
const ALLOW_CRON_STATUS = `IF TG_OP = 'UPDATE' AND TG_TABLE_SCHEMA = 'cron' AND TG_TABLE_NAME = 'job_run_details'
    AND current_query() IS NULL AND current_setting('cron.log_run', true) = 'on' THEN
  RETURN NULL;
END IF;`;

const functionsSql = (writeCheck: string, ddlCheck: string) => `
  CREATE OR REPLACE FUNCTION pgpool_move.check_write() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN ${writeCheck} RETURN NULL; END$$;
  CREATE OR REPLACE FUNCTION pgpool_move.check_ddl() RETURNS event_trigger LANGUAGE plpgsql
    AS $$BEGIN ${ddlCheck} END$$`;

const TRIGGER = "pg_trigger WHERE tgrelid = c.oid AND tgname = 'pgpool_move'";

const hasSchema = (session: Session) => session.test("to_regnamespace('pgpool_move') IS NOT NULL");

/** When this returns, no write is in progress, since CREATE TRIGGER waits for the table's writers. */
export async function fence(session: Session): Promise<void> {
  await session.rows(`CREATE SCHEMA IF NOT EXISTS pgpool_move;
    ${functionsSql(`${ALLOW_CRON_STATUS} ${REJECT}`, REJECT)};
    DROP EVENT TRIGGER IF EXISTS pgpool_move;
    CREATE EVENT TRIGGER pgpool_move ON ddl_command_start EXECUTE FUNCTION pgpool_move.check_ddl();
    ALTER EVENT TRIGGER pgpool_move ENABLE ALWAYS`);
  // A running migration may add a table, and a writer may have passed a trigger while it was inactive.
  await session.waitForWriters();
  await installTriggers(session);
}

export async function installTriggers(session: Session): Promise<void> {
  const tables = await session.rows(`SELECT n.nspname, c.relname, EXISTS (SELECT FROM ${TRIGGER})
    FROM ${USER_RELATIONS}
    WHERE c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM ${TRIGGER} AND tgenabled = 'A')`);
  const statements = tables.map((row) => {
    const [name, exists] = [qualifiedName(row), row[2] === "t"];
    const create = `CREATE TRIGGER pgpool_move BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ${name}
      FOR EACH STATEMENT EXECUTE FUNCTION pgpool_move.check_write();`;
    return `${exists ? "" : create} ALTER TABLE ONLY ${name} ENABLE ALWAYS TRIGGER pgpool_move;`;
  });
  while (statements.length > 0)
    await session.rows(statements.splice(0, TABLES_PER_TRANSACTION).join("\n"));
}

/** Allows writes without locking any table. The inactive triggers remain until `removeFence`. */
export async function unfence(session: Session): Promise<void> {
  if (await hasSchema(session)) await session.rows(functionsSql("", ""));
}

/** One transaction per table, so that no client waits for long. */
export async function removeFence(session: Session): Promise<void> {
  if (!(await hasSchema(session))) return;
  await session.rows("DROP EVENT TRIGGER IF EXISTS pgpool_move");
  const tables = await session.rows(
    `SELECT n.nspname, c.relname FROM ${USER_RELATIONS} WHERE EXISTS (SELECT FROM ${TRIGGER})`,
  );
  for (const name of tables.map(qualifiedName))
    await session.rows(`DROP TRIGGER IF EXISTS pgpool_move ON ${name}`);
  await session.rows("DROP SCHEMA pgpool_move CASCADE");
}
