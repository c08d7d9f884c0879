/** The publication, subscription and slot of one database, in either direction. */

import { setTimeout as delay } from "node:timers/promises";
import { formatConninfo } from "../../core/failover/servers/conninfo.ts";
import type { SubscriptionRecord, TableFacts } from "../../core/move/facts.ts";
import { literal, quoteName } from "../../core/sql/syntax/quoting.ts";
import { IN_THIS_DATABASE } from "./catalog.ts";
import { MoveFailed } from "./errors.ts";
import {
  HAS_USER_DATA,
  OWN_PUBLICATION,
  OWN_SUBSCRIPTION,
  qualifiedName,
  readRecord,
  readState,
  USER_RELATIONS,
} from "./inventory.ts";
import type { Session } from "./session.ts";

const SLOT_NAME = `'pgpool_move_' || ${IN_THIS_DATABASE}`;
/** File names would refer to this host, not to the subscriber's. */
const SUBSCRIPTION_OPTIONS = ["host", "port", "user", "password", "sslmode", "channel_binding"];
const SEQUENCES_PER_QUERY = 200;
const APPLY_WORKER = `pg_stat_subscription WHERE subid = (SELECT oid FROM ${OWN_SUBSCRIPTION}) AND relid IS NULL`;
/** The launcher can take two intervals to start a worker. */
const WORKER_START_MS_SQL =
  "SELECT 2 * setting::int8 + 2000 FROM pg_settings WHERE name = 'wal_retrieve_retry_interval'";
export const SEE_SERVER_LOG = "The target's server log shows the cause.";

/** A dump includes the publication and its owner, which must not keep the tables' owner from restoring it. */
const PUBLICATION_OWNER_SQL = `SELECT pg_get_userbyid(CASE count(DISTINCT c.relowner) WHEN 1 THEN min(c.relowner)
    ELSE (SELECT datdba FROM pg_database WHERE datname = current_database()) END)
  FROM ${USER_RELATIONS} WHERE c.relkind = 'r'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')`;

/** With FOR ALL TABLES, a table created later without a replica identity would reject updates. */
export async function publish(session: Session, tables: readonly TableFacts[]): Promise<void> {
  if (!(await session.test(`EXISTS (SELECT FROM ${OWN_PUBLICATION})`))) {
    const owner = quoteName(await session.value(PUBLICATION_OWNER_SQL));
    await session.rows(
      `CREATE PUBLICATION pgpool_move; ALTER PUBLICATION pgpool_move OWNER TO ${owner}`,
    );
  }
  for (const { name } of tables)
    await session.rows(`ALTER PUBLICATION pgpool_move ADD TABLE ONLY ${name}`);
}

export async function unpublish(session: Session): Promise<void> {
  await dropSlot(session);
  await session.rows("DROP PUBLICATION IF EXISTS pgpool_move");
}

/** With `copiesData` off, the subscription is created disabled, and retains changes from now on. */
export async function subscribe(
  subscriber: Session,
  publisher: Session,
  { copiesData }: { readonly copiesData: boolean },
): Promise<void> {
  await dropSlot(publisher); // an interrupted command may have left it
  const options = [...publisher.endpoint.conninfo].filter(([name]) =>
    SUBSCRIPTION_OPTIONS.includes(name),
  );
  // The OID reveals a publication that was created again, as by pg_restore --clean.
  const name = await publisher.value(`SELECT 'pgpool_move_' || oid FROM ${OWN_PUBLICATION}`);
  const conninfo = formatConninfo(
    new Map([...options, ["dbname", publisher.database], ["application_name", name]]),
  );
  // From PostgreSQL 16 on, the default is to apply changes as the table's owner, subject to its privileges and policies.
  const hasRunAsOwner = await subscriber.test(
    "current_setting('server_version_num')::int >= 160000",
  );
  await subscriber.rows(`CREATE SUBSCRIPTION pgpool_move CONNECTION ${literal(conninfo)} PUBLICATION pgpool_move
    WITH (slot_name = ${await publisher.value(`SELECT ${SLOT_NAME}`)}, copy_data = ${copiesData},
      enabled = ${copiesData}${hasRunAsOwner ? ", run_as_owner = true" : ""})`);
}

/** The comment is dropped with the subscription, so nothing remains on the cluster in use. */
export async function updateRecord(
  subscriber: Session,
  changes: Partial<SubscriptionRecord>,
): Promise<void> {
  const old = await readRecord(subscriber);
  const record = {
    unshared: old.unshared ?? changes.unshared,
    verified: { ...old.verified, ...changes.verified },
  };
  await subscriber.rows(
    `COMMENT ON SUBSCRIPTION pgpool_move IS ${literal(JSON.stringify(record))}`,
  );
}

/** Needs no connection to the publisher, and so leaves the slot. */
export async function unsubscribe(session: Session): Promise<void> {
  if ((await readState(session)).subscription === "none") return;
  await session.rows(`ALTER SUBSCRIPTION pgpool_move DISABLE;
    ALTER SUBSCRIPTION pgpool_move SET (slot_name = NONE); DROP SUBSCRIPTION pgpool_move`);
}

const dropSlot = (publisher: Session): Promise<void> =>
  dropSlots(publisher, `slot_name = ${SLOT_NAME}`);

/** The slots of initial table copies remain if their subscription is dropped meanwhile. */
export async function stopReplication(
  subscriber: Session,
  publisher: Session | undefined,
): Promise<void> {
  const prefix = await subscriber.value(
    `SELECT format('pg_%s_sync_', oid) FROM ${OWN_SUBSCRIPTION}`,
  );
  await unsubscribe(subscriber);
  if (publisher === undefined || prefix === "") return;
  await dropSlots(
    publisher,
    `database = current_database() AND starts_with(slot_name, '${prefix}')`,
  );
}

async function dropSlots(publisher: Session, condition: string): Promise<void> {
  const slots = `pg_replication_slots WHERE ${condition}`;
  while (await publisher.test(`count(pg_terminate_backend(active_pid)) > 0 FROM ${slots}`))
    await delay(10);
  await publisher.rows(`SELECT pg_drop_replication_slot(slot_name) FROM ${slots}`);
}

/** The transaction ID causes a commit record, so that even an idle server passes this position. */
const markPosition = async (publisher: Session) =>
  literal(await publisher.value("SELECT pg_current_wal_insert_lsn(), txid_current()"));

/**
 * Waits until the subscriber has flushed every transaction that has committed so far.
 * @throws MoveFailed if its apply worker keeps exiting, which PostgreSQL would retry forever
 */
export async function catchUp(publisher: Session, subscriber: Session): Promise<void> {
  const lsn = await markPosition(publisher);
  const isConfirmed = `confirmed_flush_lsn >= ${lsn} FROM pg_replication_slots WHERE slot_name = ${SLOT_NAME}`;
  // The slot alone does not show which subscriber has confirmed it.
  const isReceived = `bool_or(received_lsn >= ${lsn}) FROM ${APPLY_WORKER}`;
  let restartDeadline: number | undefined;
  try {
    while (!((await publisher.test(isConfirmed)) && (await subscriber.test(isReceived)))) {
      if (await subscriber.test(`count(pid) = 0 FROM ${APPLY_WORKER}`)) {
        restartDeadline ??= performance.now() + Number(await subscriber.value(WORKER_START_MS_SQL));
        if (performance.now() > restartDeadline) throw new MoveFailed("replication is failing");
      }
      await delay(10);
    }
  } catch (error) {
    if (restartDeadline === undefined) throw error;
    throw new MoveFailed((error as Error).message, {
      detail: `The apply worker of subscription pgpool_move in database "${subscriber.database}" has exited or cannot start.`,
      hint: SEE_SERVER_LOG,
      cause: error,
    });
  }
}

/** Does not wait for the flush. A later position is received only after all earlier commits are applied. */
export async function catchUpWithin(
  publisher: Session,
  subscriber: Session,
  ms: number,
): Promise<boolean> {
  const deadline = performance.now() + ms;
  const isApplied = `bool_or(received_lsn > ${await markPosition(publisher)}) FROM ${APPLY_WORKER}`;
  while (!(await subscriber.test(isApplied))) {
    if (performance.now() > deadline) return false;
    await delay(10);
  }
  return true;
}

export async function copySequences(from: Session, to: Session): Promise<void> {
  const rows = await from.rows(
    `SELECT n.nspname, c.relname FROM ${USER_RELATIONS} WHERE c.relkind = 'S' AND ${HAS_USER_DATA}`,
  );
  const names = rows.map(qualifiedName);
  while (names.length > 0) {
    const queries = names
      .splice(0, SEQUENCES_PER_QUERY)
      .map((name) => `SELECT ${literal(name)}, last_value, is_called FROM ${name}`);
    const values = (await from.rows(queries.join(" UNION ALL "))).map(
      (row) => `(${row.map(literal)})`,
    );
    await to.rows(`SELECT setval(name::regclass, value::int8, is_called::bool)
      FROM (VALUES ${values}) sequences (name, value, is_called)`);
  }
}

/** Each one follows the views that it reads. */
const MATERIALIZED_VIEWS_SQL = `WITH RECURSIVE reads (view, relation, depth) AS (
    SELECT oid, oid, 0 FROM pg_class WHERE relkind = 'm' AND relispopulated
    UNION SELECT view, refobjid, depth + 1 FROM reads JOIN pg_rewrite r ON ev_class = relation AND ev_type = '1'
      JOIN pg_depend ON classid = r.tableoid AND objid = r.oid AND refclassid = 'pg_class'::regclass AND refobjid <> relation
    WHERE depth < 100)
  SELECT n.nspname, c.relname FROM ${USER_RELATIONS} JOIN reads ON view = c.oid GROUP BY 1, 2 ORDER BY max(depth)`;

export async function refreshMaterializedViews(from: Session, to: Session): Promise<void> {
  for (const row of await from.rows(MATERIALIZED_VIEWS_SQL))
    await to.rows(`REFRESH MATERIALIZED VIEW ${qualifiedName(row)}`);
}
