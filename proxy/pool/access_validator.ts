/**
 * Validates a pooled connection before reuse. PostgreSQL checks a role's password, login privilege
 * and settings, including its right to a startup role, only at connection time. So pgpool queries
 * for changes and reconnects if there are any.
 *
 * Only superusers can read passwords. But a backend caches pg_authid rows by name and invalidates
 * them on ALTER ROLE, so an extra index scan reveals a change. This misses a change during the
 * connection's login, so `auth_user` rereads the password before reuse.
 */
import type { Clock } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { EQUALS } from "../catalog/lookups/catalog_sql.ts";
import type { MigrationMonitor } from "../catalog/migration_monitor.ts";
import type { Backend, BackendAuthMethod } from "../server/backend.ts";
import { type QueryRunner, queryRow } from "../server/backend_query.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { checkMigrations } from "./migration_check.ts";

/** The result of the last checks for a user and a database. */
type CheckResult = {
  /** The interval verified as unchanged. */
  readonly from: number;
  readonly to: number;
  lastLoginAt: number;
  /** Start of the last check, which may still be pending. */
  checkedAt: number;
};

/** Role metadata captured when the connection was opened. */
export type LoginInfo = {
  /** Login start time (monotonic). */
  readonly since: number;
  readonly node: NodeId;
  /** Queries the current fingerprint; undefined if the server does not support it. */
  readonly query: string | undefined;
  readonly fingerprint: string;
  /** The settings of ALTER ROLE and ALTER DATABASE. */
  readonly settings?: string | undefined;
  /** Whether they make SERIALIZABLE the default, and so on the standbys too. */
  readonly isSerializable?: boolean | undefined;
  /** Whether the database has an event trigger on `login`, which must run for each client. */
  readonly hasLoginTrigger?: boolean | undefined;
  /** A digest of the role's memberships and other privileges that a login checks. */
  readonly privileges?: string | undefined;
  /** The OIDs of the role and the database. */
  readonly role?: string | undefined;
  readonly database?: string | undefined;
  /** When the connection stops being reusable (monotonic). */
  readonly expiresAt: number;
  /**
   * Checks that the password is unchanged on the server. Undefined unless it came from
   * `auth_query`.
   */
  readonly hasSamePassword?: (() => Promise<boolean>) | undefined;
  /** That of the database. Each check of the role also updates it. */
  readonly migrations?: MigrationMonitor | undefined;
};

/** Whether two logins had the same role, database, privileges and settings. */
export const isSameAccess = (a: LoginInfo | undefined, b: LoginInfo | undefined): boolean =>
  (["role", "database", "privileges", "settings", "hasLoginTrigger"] as const).every(
    (field) => a?.[field] === b?.[field],
  );

type PooledSet = {
  readonly identity: { readonly user: string; readonly database: string };
  readonly backends: readonly (Backend | undefined)[];
  readonly loginInfo: LoginInfo | undefined;
  /** Runs the check. The default is a simple query. */
  readonly runQuery?: QueryRunner;
};

/**
 * Logins less than `BURST_GAP_MS` apart share one check for up to `CHECK_TTL_MS`. A check costs
 * about three short statements.
 */
const BURST_GAP_MS = 5;
const CHECK_TTL_MS = 100;
/** After this time a disconnecting client refreshes the check, so no login waits for it. */
const REFRESH_MS = 90;
/**
 * Reuse limit when changes cannot be detected. A server that requests a cleartext password may
 * verify it externally (LDAP, PAM, RADIUS).
 */
export const UNVERIFIABLE_TTL_MS = 10_000;
/**
 * After a statement alters roles, every login is checked for this long, by when it has usually
 * committed.
 */
const CACHE_BYPASS_MS = 1000;
const CACHE_SIZE_MAX = 10_000;

export class AccessValidator {
  readonly #clock: Clock;
  readonly #migrationsOf: ((database: string) => MigrationMonitor) | undefined;
  /** By user and database. */
  readonly #checks = new GenerationalCache<CheckResult>({ countMax: CACHE_SIZE_MAX });
  #bypassUntil = Number.NEGATIVE_INFINITY;

  /** `clock` must be monotonic. */
  constructor(clock: Clock, migrationsOf?: (database: string) => MigrationMonitor) {
    this.#clock = clock;
    this.#migrationsOf = migrationsOf;
  }

  /** Queries the role metadata of new connections. */
  async capture(
    backends: readonly (Backend | undefined)[],
    opened: Pick<LoginInfo, "node" | "since" | "hasSamePassword"> & {
      readonly demand: BackendAuthMethod;
      readonly database?: string;
      /** Clients are verified independently of the password that opened the connections. */
      readonly ignoresTokenAge?: boolean;
    },
  ): Promise<LoginInfo | undefined> {
    const infos = await Promise.all(backends.map((each) => each && queryRoleInfo(each)));
    const { node, since, demand, hasSamePassword } = opened;
    const main = infos[node];
    // A lagging standby may still have old settings.
    const agree = infos.every((each) => each === undefined || each.settings === main?.settings);
    if (main === undefined || !agree) return undefined;
    const isUnverifiable =
      main.query === undefined || (demand === "password" && !opened.ignoresTokenAge);
    const expiresAt = Math.min(
      isUnverifiable ? since + UNVERIFIABLE_TTL_MS : Infinity,
      demand === "trust" ? Infinity : this.#clock() + main.validMs,
    );
    const { validMs: _, ...info } = main;
    const { database } = opened;
    const migrations = database === undefined ? undefined : this.#migrationsOf?.(database);
    if (main.query !== undefined) await checkMigrations(migrations, backends, node);
    return { ...info, since, node, expiresAt, hasSamePassword, migrations };
  }

  /** Whether a cached check allows reuse. If false, call `isCurrent`. */
  isCachedAsCurrent({ loginInfo, identity }: Omit<PooledSet, "backends">): boolean {
    const now = this.#clock();
    if (loginInfo === undefined || now >= loginInfo.expiresAt) return false;
    if (loginInfo.query === undefined) return true;
    if (loginInfo.migrations?.hasUncheckedDdl(loginInfo.node)) return false;
    const cached = this.#checks.get(keyOf(identity));
    if (cached === undefined || now < this.#bypassUntil || !isFresh(cached, loginInfo, now))
      return false;
    cached.lastLoginAt = now;
    return true;
  }

  /** A client has sent a statement that alters roles. */
  invalidate(): void {
    this.#bypassUntil = this.#clock() + CACHE_BYPASS_MS;
  }

  /** Whether the connections may be reused. Queries the server if necessary. */
  async isCurrent(set: PooledSet): Promise<boolean> {
    if (this.isCachedAsCurrent(set)) return true;
    const cached = this.#checks.get(keyOf(set.identity));
    if (cached !== undefined) cached.lastLoginAt = this.#clock();
    return await this.check(set);
  }

  /** Whether logins are frequent and their cached check is about to expire. */
  needsRefresh({ loginInfo, identity }: PooledSet): boolean {
    const cached = loginInfo?.query && this.#checks.get(keyOf(identity));
    if (!cached) return false;
    const now = this.#clock();
    return now - cached.lastLoginAt < BURST_GAP_MS && now - cached.checkedAt >= REFRESH_MS;
  }

  /** Queries the server, bypassing the cache. */
  async check({ loginInfo, identity, backends, runQuery }: PooledSet): Promise<boolean> {
    const now = this.#clock();
    if (loginInfo?.query === undefined || now >= loginInfo.expiresAt) return false;
    const { query, since, hasSamePassword } = loginInfo;
    const name = keyOf(identity);
    const cached = this.#checks.get(name);
    if (cached !== undefined) cached.checkedAt = now;
    const backend = backends[loginInfo.node];
    const isSame =
      backend !== undefined &&
      (hasSamePassword === undefined || (await hasSamePassword())) &&
      (await queryFingerprint(backend, query, runQuery)) === loginInfo.fingerprint &&
      (await checkMigrations(loginInfo.migrations, backends, loginInfo.node));
    if (isSame) this.#checks.set(name, mergeIntervals(this.#checks.get(name), since, now));
    else this.#checks.delete(name);
    return isSame;
  }
}

/** One-entry cache: clients with the same startup packet share an identity object. */
let last: { readonly identity: PooledSet["identity"]; readonly name: string } | undefined;

function keyOf(identity: PooledSet["identity"]): string {
  if (last?.identity !== identity)
    last = { identity, name: `${identity.user}\0${identity.database}` };
  return last.name;
}

/** Whether the cached check covers a login at `now`. */
const isFresh = (
  { from, to, lastLoginAt }: CheckResult,
  { since }: LoginInfo,
  now: number,
): boolean => now - lastLoginAt < BURST_GAP_MS && from <= since && now - to < CHECK_TTL_MS;

/** If the intervals are disjoint, the later one wins. */
function mergeIntervals(cached: CheckResult | undefined, from: number, to: number): CheckResult {
  if (cached === undefined) return { from, to, lastLoginAt: to, checkedAt: to };
  if (cached.to < from) return { ...cached, from, to };
  if (to < cached.from) return cached;
  return { ...cached, from: Math.min(cached.from, from), to: Math.max(cached.to, to) };
}

// ---------------------------------------------------------------- queries

/** This backend's scan count of pg_authid_rolname_index, whose OID is fixed. */
const indexScans = "pg_catalog.pg_stat_get_xact_numscans(2676)";

/** The rows of the settings for a role in a database. Both are OIDs, or columns with them. */
const settingsOf = (role: string, database: string): string =>
  `pg_catalog.pg_db_role_setting s
    WHERE setdatabase ${EQUALS} ANY (ARRAY['0', ${database}]) AND setrole ${EQUALS} ANY (ARRAY['0', ${role}])`;

/** Every superuser counts as a member of this role. */
const BOOTSTRAP_SUPERUSER = "'10'::pg_catalog.oid";

/** See `LoginInfo.privileges`. Memberships are hashed, since a role can have thousands. */
function privilegesOf(role: string, database: string, major: number): string {
  const isMember = (group: string) => `pg_catalog.pg_has_role(${role}, ${group}, 'MEMBER')`;
  const parts = [
    isMember(BOOTSTRAP_SUPERUSER),
    `(SELECT pg_catalog.sum(pg_catalog.hashtext(pg_catalog.concat(m, pg_catalog.pg_get_userbyid(roleid))))
        FROM pg_catalog.pg_auth_members m WHERE ${isMember("member")})`,
    `(SELECT ROW(datdba, datconnlimit) FROM pg_catalog.pg_database a WHERE a.oid ${EQUALS} ${database})`,
    // False if the role that the connection has assumed was renamed.
    `pg_catalog.current_setting('role') ${EQUALS} ANY (ARRAY['none', current_user::pg_catalog.text])`,
  ];
  if (major >= 15)
    parts.push(`ARRAY(SELECT p.oid FROM pg_catalog.pg_parameter_acl p
      WHERE pg_catalog.has_parameter_privilege(${role}, parname, 'SET'))`);
  return `ROW(${parts.join(", ")})`;
}

/**
 * Three columns that reveal ALTER ROLE. No client is verified by an external password, so its
 * rotation must not count; the other attributes are compared instead.
 */
function roleColumns(role: string, database: string, { hasExternalPassword }: Backend): string {
  const mayConnect = `pg_catalog.has_database_privilege(session_user, ${database}, 'CONNECT')
     AND (SELECT datallowconn FROM pg_catalog.pg_database a WHERE a.oid ${EQUALS} ${database})`;
  if (!hasExternalPassword) return `${indexScans}, ${mayConnect}, ${indexScans}`;
  return `0, (SELECT ROW(${mayConnect}, rolname, rolcanlogin, rolconnlimit, extract(epoch FROM rolvaliduntil))
     FROM pg_catalog.pg_roles o WHERE o.oid ${EQUALS} ${role}), 0`;
}

/**
 * Avoids joins and sorts, which are slow to plan. Before PostgreSQL 14, catalog rows cannot be
 * array elements.
 */
const fingerprintColumns = (role: string, database: string, backend: Backend): string =>
  `${roleColumns(role, database, backend)},
   extract(epoch FROM pg_catalog.pg_conf_load_time()), ARRAY(SELECT s::pg_catalog.text FROM ${settingsOf(role, database)}),
   ${privilegesOf(role, database, backend.major)},
   ${backend.major < 17 ? "false" : `(SELECT dathasloginevt FROM pg_catalog.pg_database a WHERE a.oid ${EQUALS} ${database})`}`;

/**
 * The first query on a connection. Looks up a nonexistent role to test that index scans are
 * counted.
 */
const roleInfoSql = (
  backend: Backend,
): string => `SELECT r.oid, d.oid, extract(epoch FROM r.rolvaliduntil),
   extract(epoch FROM pg_catalog.clock_timestamp()),
   ${indexScans}, pg_catalog.to_regrole('"pgpool: no such role"'), ${indexScans},
   ${fingerprintColumns("r.oid", "d.oid", backend)},
   (SELECT pg_catalog.string_agg(setconfig::pg_catalog.text, ' ' ORDER BY setdatabase ${EQUALS} '0', setrole ${EQUALS} '0')
      FROM ${settingsOf("r.oid", "d.oid")}),
   pg_catalog.current_setting('default_transaction_isolation')
  FROM pg_catalog.pg_roles r, pg_catalog.pg_database d
 WHERE r.rolname ${EQUALS} session_user AND d.datname ${EQUALS} pg_catalog.current_database()`;

type Row = readonly (string | undefined)[];

type RoleInfo = {
  readonly query: string | undefined;
  readonly fingerprint: string;
  /** The settings in their order and without OIDs, which differ between servers that pgpool replicates. */
  readonly settings: string | undefined;
  readonly isSerializable?: boolean;
  readonly hasLoginTrigger?: boolean;
  readonly privileges?: string | undefined;
  readonly role?: string | undefined;
  readonly database?: string | undefined;
  /** How long the role's password is still valid. */
  readonly validMs: number;
};

async function queryRoleInfo(backend: Backend): Promise<RoleInfo> {
  const row = await queryRow(backend, roleInfoSql(backend));
  if (row === undefined) {
    return { query: undefined, fingerprint: "", settings: undefined, validMs: Infinity };
  }
  const [role, database, until, now, before, , after, ...rest] = row;
  const validMs = until === undefined ? Infinity : (Number(until) - Number(now)) * 1000;
  const counts = Number(after) - Number(before) === 1;
  const query = counts
    ? `SELECT ${fingerprintColumns(oid(role), oid(database), backend)}`
    : undefined;
  const [settings, level] = rest.splice(-2);
  const isSerializable =
    level === "serializable" && settings?.includes("default_transaction_isolation=") === true;
  const [privileges, trigger] = rest.slice(-2);
  const hasLoginTrigger = trigger === "t";
  const info = { settings, isSerializable, hasLoginTrigger, privileges, role, database };
  return { query, fingerprint: fingerprintOf(rest), ...info, validMs };
}

const oid = (number: string | undefined): string => `'${number}'::pg_catalog.oid`;

async function queryFingerprint(
  backend: Backend,
  query: string,
  run: QueryRunner | undefined,
): Promise<string | undefined> {
  const row = await queryRow(backend, query, run);
  return row && fingerprintOf(row);
}

const fingerprintOf = ([before, mayConnect, after, ...rest]: Row): string =>
  JSON.stringify([Number(after) - Number(before), mayConnect, ...rest]);
