/** The catalog queries of `pgpool move`. They change nothing. */

import { serverIdSql } from "../../core/failover/servers/timeline.ts";
import type {
  ClusterFacts,
  DatabaseFacts,
  DatabaseState,
  SubscriptionRecord,
  TableFacts,
} from "../../core/move/facts.ts";
import { quoteName } from "../../core/sql/syntax/quoting.ts";
import { IN_THIS_DATABASE, OBJECT_NAME, userObjects } from "./catalog.ts";
import { readObjectProperties, readRoleProperties } from "./properties.ts";
import type { Session } from "./session.ts";

/** `c` is a relation outside the system schemas, and `n` its schema. */
export const USER_RELATIONS = `pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
  AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'pgpool_move')`;

/** As in pg_dump, the data of an extension's relation is kept only if it is configuration. */
export const HAS_USER_DATA = `(EXISTS (SELECT FROM pg_extension WHERE c.oid = ANY (extconfig))
  OR NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e'))`;

export const OWN_PUBLICATION = "pg_publication WHERE pubname = 'pgpool_move'";
export const OWN_SUBSCRIPTION = `pg_subscription WHERE subname = 'pgpool_move' AND subdbid = ${IN_THIS_DATABASE}`;

export const qualifiedName = ([schema = "", name = ""]: readonly string[]): string =>
  `${quoteName(schema)}.${quoteName(name)}`;

const COLUMNS = "pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped";

/** The version uses xmin, because TRUNCATE changes relfilenode too, and a column with a stable default does not. */
const TABLES_SQL = `SELECT n.nspname, c.relname, json_build_object(
    'isUnlogged', c.relpersistence = 'u',
    'columns', (SELECT COALESCE(json_object_agg(attname, concat_ws(' ', replace(format_type(atttypid, atttypmod), '"', ''),
        CASE WHEN attnotnull THEN 'NOT NULL' END, CASE WHEN attgenerated <> '' THEN 'GENERATED' END) ORDER BY attnum), '{}')
      FROM ${COLUMNS}),
    'version', (SELECT concat(c.oid, ':', string_agg(DISTINCT xmin::text, ',' ORDER BY xmin::text))
      FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0),
    'parents', (SELECT COALESCE(string_agg(replace(inhparent::regclass::text, '"', ''), ', ' ORDER BY inhseqno), '')
      FROM pg_inherits WHERE inhrelid = c.oid),
    'identity', CASE c.relreplident WHEN 'd' THEN 'default' WHEN 'n' THEN 'nothing' WHEN 'f' THEN 'full' ELSE 'index' END,
    'key', CASE WHEN i.indimmediate THEN 'usable' WHEN NOT i.indimmediate THEN 'deferrable' ELSE 'missing' END,
    'hasGeneratedKey', EXISTS (SELECT FROM ${COLUMNS} AND attgenerated <> ''
      AND attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])),
    'hasGeneratedColumn', EXISTS (SELECT FROM ${COLUMNS} AND attgenerated <> ''),
    'isPublished', EXISTS (SELECT FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid
      WHERE prrelid = c.oid AND pubname = 'pgpool_move'),
    'subscription', COALESCE((SELECT CASE srsubstate WHEN 'r' THEN 'ready' ELSE 'copying' END
      FROM pg_subscription_rel WHERE srrelid = c.oid AND srsubid = (SELECT oid FROM ${OWN_SUBSCRIPTION})), 'none')),
  (SELECT min(tgname::text) FROM pg_trigger
    WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R') AND tgtype & 1 = 1 AND NOT tgisinternal),
  (SELECT ' ' || extcondition[array_position(extconfig, c.oid)] FROM pg_extension WHERE c.oid = ANY (extconfig))
  FROM ${USER_RELATIONS}
  LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indisvalid
    AND CASE c.relreplident WHEN 'i' THEN i.indisreplident ELSE i.indisprimary END
  WHERE c.relkind = 'r' AND ${HAS_USER_DATA} ORDER BY 1, 2`;

const OBJECTS_SQL = `SELECT ${OBJECT_NAME} FROM ${userObjects({ withTables: false })} ORDER BY 1`;

export async function readState(session: Session): Promise<DatabaseState> {
  const [[isPrepared, isFenced, isEnabled] = []] = await session.rows(`SELECT
    to_regnamespace('pgpool_move') IS NOT NULL OR EXISTS (SELECT FROM ${OWN_PUBLICATION}),
    EXISTS (SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('pgpool_move') AND prosrc ~ 'RAISE'),
    (SELECT subenabled FROM ${OWN_SUBSCRIPTION})`);
  return {
    isPrepared: isPrepared === "t",
    isFenced: isFenced === "t",
    subscription: isEnabled === "" ? "none" : isEnabled === "t" ? "enabled" : "disabled",
  };
}

export async function readRecord(subscriber: Session): Promise<SubscriptionRecord> {
  const comment = await subscriber.value(
    `SELECT obj_description(oid, 'pg_subscription') FROM ${OWN_SUBSCRIPTION}`,
  );
  return { unshared: undefined, verified: {}, ...JSON.parse(comment || "{}") };
}

/** `majors` are the versions of both clusters. */
export async function readDatabase(
  session: Session,
  majors: readonly number[],
): Promise<DatabaseFacts> {
  const tables: TableFacts[] = [];
  for (const row of await session.rows(TABLES_SQL)) tables.push(await readTable(session, row));
  return {
    ...(await readState(session)),
    ...(await readRecord(session)),
    tables,
    publicationOid: await session.value(`SELECT oid FROM ${OWN_PUBLICATION}`),
    subscribedOid:
      await session.value(`SELECT substring(subconninfo FROM '.*application_name=''?pgpool_move_([0-9]+)')
      FROM ${OWN_SUBSCRIPTION}`),
    objects: await session.column(OBJECTS_SQL),
    properties: await readObjectProperties(session, majors),
    extensions: await session.column("SELECT extname FROM pg_extension"),
    hasLargeObjects: await session.test("EXISTS (SELECT FROM pg_largeobject_metadata)"),
    otherSubscriptions: await session.column(`SELECT subname FROM pg_subscription
      WHERE subname <> 'pgpool_move' AND subenabled AND subdbid = ${IN_THIS_DATABASE}`),
  };
}

async function readTable(session: Session, row: readonly string[]): Promise<TableFacts> {
  const name = qualifiedName(row);
  const [, , json = "", trigger, extensionFilter] = row;
  const table = JSON.parse(json) as TableFacts;
  // Without a key, the subscriber compares whole rows with the operators that DISTINCT uses.
  const comparesRows = table.identity === "full" && table.key !== "usable";
  return {
    ...table,
    name,
    replicaTrigger: trigger || undefined,
    lacksEquality:
      comparesRows && !(await session.accepts(`SELECT DISTINCT 1, * FROM ONLY ${name} LIMIT 0`)),
    isExtensionDefault:
      Boolean(extensionFilter) &&
      !(await session.test(`EXISTS (SELECT FROM ONLY ${name}${extensionFilter})`)),
    isEmptyExtensionTable:
      Boolean(extensionFilter) && !(await session.test(`EXISTS (SELECT FROM ONLY ${name})`)),
  };
}

export async function readPopulated(
  session: Session,
  tables: readonly string[],
): Promise<string[]> {
  const populated: string[] = [];
  for (const name of tables)
    if (await session.test(`EXISTS (SELECT FROM ONLY ${name})`)) populated.push(name);
  return populated;
}

const NOT_OWN_SLOT = "slot_name !~ '^(pgpool_move_|pg_[0-9]+_sync_)'";
const OTHER_SUBSCRIPTIONS = "pg_subscription WHERE subname <> 'pgpool_move'";

export const readMajor = async (session: Session): Promise<number> =>
  Number(await session.value("SELECT current_setting('server_version_num')::int / 10000"));

export async function readCluster(
  session: Session,
  majors: readonly number[],
): Promise<ClusterFacts> {
  const [[serverId = "", inRecovery, walLevel = "", synchronousStandbyNames = ""] = []] =
    await session.rows(`SELECT ${serverIdSql}, pg_is_in_recovery(),
      current_setting('wal_level'), current_setting('synchronous_standby_names')`);
  const major = await readMajor(session);
  const capacity = async (parameter: string, usedSql: string) => ({
    parameter,
    free: Number(await session.value(`SELECT current_setting('${parameter}')::int - (${usedSql})`)),
  });
  const countOf = (rows: string) => `SELECT count(*) FROM ${rows}`;
  return {
    serverId,
    major,
    inRecovery: inRecovery === "t",
    walLevel,
    synchronousStandbyNames,
    synchronousStandbys: Number(
      await session.value(countOf("pg_stat_replication WHERE sync_state IN ('sync', 'quorum')")),
    ),
    roles: await session.column("SELECT rolname FROM pg_roles WHERE rolname !~ '^pg_'"),
    operator: await session.value("SELECT session_user"),
    bootstrapSuperuser: await session.value("SELECT pg_get_userbyid(10)"),
    properties: await readRoleProperties(session, majors),
    availableExtensions: await session.column("SELECT name FROM pg_available_extensions"),
    publisherCapacity: [
      await capacity(
        "max_replication_slots",
        countOf(`pg_replication_slots WHERE ${NOT_OWN_SLOT}`),
      ),
      await capacity(
        "max_wal_senders",
        countOf(`pg_stat_replication
          WHERE application_name !~ '^(pgpool_move|pg_[0-9]+_sync_)'`),
      ),
    ],
    subscriberCapacity: [
      await capacity(
        "max_logical_replication_workers",
        countOf(`${OTHER_SUBSCRIPTIONS} AND subenabled`),
      ),
      // The launcher is a worker too.
      await capacity(
        "max_worker_processes",
        `1 + (${countOf(`${OTHER_SUBSCRIPTIONS} AND subenabled`)})`,
      ),
      await capacity(
        major >= 18 ? "max_active_replication_origins" : "max_replication_slots",
        countOf(OTHER_SUBSCRIPTIONS),
      ),
    ],
  };
}
