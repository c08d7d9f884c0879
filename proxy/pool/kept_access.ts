/**
 * Validates a pooled connection before reuse. PostgreSQL checks a role's password, login privilege
 * and settings only at connection time, so pgpool queries for changes and reconnects if there are
 * any.
 *
 * Only superusers can read passwords. But a backend caches pg_authid rows by name and invalidates
 * them on ALTER ROLE, so an extra index scan reveals a change. This misses a change during the
 * connection's login, so `auth_user` rereads the password before reuse.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Backend, SetDemand } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import { EQUALS } from "../cache/catalog_names.ts";

/** The result of the last checks for a user and a database. */
type Unchanged = {
  /** The interval verified as unchanged. */
  readonly from: number;
  readonly to: number;
  cameAt: number;
  /** Start of the last check, which may still be pending. */
  askedAt: number;
};

/** Role metadata captured when the connection was opened. */
export type OpenedAs = {
  /** Login start time (monotonic). */
  readonly since: number;
  readonly node: NodeId;
  /** Queries the current fingerprint; undefined if the server does not support it. */
  readonly question: string | undefined;
  readonly answer: string;
  /** The settings of ALTER ROLE and ALTER DATABASE. */
  readonly settings?: string | undefined;
  /** Whether they make SERIALIZABLE the default, and so on the standbys too. */
  readonly isSerializable?: boolean | undefined;
  /** Whether the database has an event trigger on `login`, which must run for each client. */
  readonly hasLoginTrigger?: boolean | undefined;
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
};

type Kept = {
  readonly identity: { readonly user: string; readonly database: string };
  readonly backends: readonly (Backend | undefined)[];
  readonly openedAs: OpenedAs | undefined;
};

/**
 * Logins less than `BURST_GAP_MS` apart share one check for up to `CHECK_TTL_MS`. A check costs
 * about three short statements.
 */
const CLOSE_MS = 5;
const FRESH_MS = 100;
/** After this time a disconnecting client refreshes the check, so no login waits for it. */
const RENEW_MS = 90;
/**
 * Reuse limit when changes cannot be detected. A server that requests a cleartext password may
 * verify it externally (LDAP, PAM, RADIUS).
 */
const UNTOLD_MS = 10_000;
/**
 * After a statement alters roles, every login is checked for this long, by when it has usually
 * committed.
 */
const DOUBTED_MS = 1000;
const ANSWER_WITHIN_MS = 10_000;
const FEATURE_NOT_SUPPORTED = "0A000";
const REMEMBERED_MAX = 10_000;

export class KeptAccess {
  readonly #clock: Clock;
  /** By user and database. */
  readonly #unchanged = new Map<string, Unchanged>();
  #doubtedUntil = Number.NEGATIVE_INFINITY;

  /** `clock` must be monotonic. */
  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Queries the role metadata of new connections. */
  async note(
    backends: readonly (Backend | undefined)[],
    opened: Pick<OpenedAs, "node" | "since" | "hasSamePassword"> & { readonly demand: SetDemand },
  ): Promise<OpenedAs | undefined> {
    const told = await Promise.all(backends.map((each) => each && askFirst(each)));
    const { node, since, demand, hasSamePassword } = opened;
    const main = told[node];
    // A lagging standby may still have old settings.
    const agree = told.every((each) => each === undefined || each.settings === main?.settings);
    if (main === undefined || !agree) return undefined;
    const isUntold = main.question === undefined || demand === "password";
    const expiresAt = Math.min(
      isUntold ? since + UNTOLD_MS : Infinity,
      demand === "trust" ? Infinity : this.#clock() + main.validMs,
    );
    const { validMs: _, ...facts } = main;
    return { ...facts, since, node, expiresAt, hasSamePassword };
  }

  /** Whether a cached check allows reuse. If false, call `isCurrent`. */
  isKnownToBeCurrent({ openedAs, identity }: Omit<Kept, "backends">): boolean {
    const now = this.#clock();
    if (openedAs === undefined || now >= openedAs.expiresAt) return false;
    if (openedAs.question === undefined) return true;
    const known = this.#unchanged.get(nameOf(identity));
    if (known === undefined || now < this.#doubtedUntil || !isFresh(known, openedAs, now))
      return false;
    known.cameAt = now;
    return true;
  }

  /** A client has sent a statement that alters roles. */
  doubt(): void {
    this.#doubtedUntil = this.#clock() + DOUBTED_MS;
  }

  /** Whether the connections may be reused. Queries the server if necessary. */
  async isCurrent(set: Kept): Promise<boolean> {
    if (this.isKnownToBeCurrent(set)) return true;
    const known = this.#unchanged.get(nameOf(set.identity));
    if (known !== undefined) known.cameAt = this.#clock();
    return await this.ask(set);
  }

  /** Whether logins are frequent and their cached check is about to expire. */
  needsRenewal({ openedAs, identity }: Kept): boolean {
    const known = openedAs?.question && this.#unchanged.get(nameOf(identity));
    if (!known) return false;
    const now = this.#clock();
    return now - known.cameAt < CLOSE_MS && now - known.askedAt >= RENEW_MS;
  }

  /** Queries the server, bypassing the cache. */
  async ask({ openedAs, identity, backends }: Kept): Promise<boolean> {
    const now = this.#clock();
    if (openedAs?.question === undefined || now >= openedAs.expiresAt) return false;
    const { question, since, hasSamePassword } = openedAs;
    const name = nameOf(identity);
    const known = this.#unchanged.get(name);
    if (known !== undefined) known.askedAt = now;
    const backend = backends[openedAs.node];
    const isSame =
      backend !== undefined &&
      (hasSamePassword === undefined || (await hasSamePassword())) &&
      (await answerOf(backend, question)) === openedAs.answer;
    if (this.#unchanged.size >= REMEMBERED_MAX) this.#unchanged.clear();
    if (isSame) this.#unchanged.set(name, joined(this.#unchanged.get(name), since, now));
    else this.#unchanged.delete(name);
    return isSame;
  }
}

/** One-entry cache: clients with the same startup packet share an identity object. */
let last: { readonly identity: Kept["identity"]; readonly name: string } | undefined;

function nameOf(identity: Kept["identity"]): string {
  if (last?.identity !== identity)
    last = { identity, name: `${identity.user}\0${identity.database}` };
  return last.name;
}

/** Whether the cached check covers a login at `now`. */
const isFresh = ({ from, to, cameAt }: Unchanged, { since }: OpenedAs, now: number): boolean =>
  now - cameAt < CLOSE_MS && from <= since && now - to < FRESH_MS;

/** If the intervals are disjoint, the later one wins. */
function joined(known: Unchanged | undefined, from: number, to: number): Unchanged {
  if (known === undefined) return { from, to, cameAt: to, askedAt: to };
  if (known.to < from) return { ...known, from, to };
  if (to < known.from) return known;
  return { ...known, from: Math.min(known.from, from), to: Math.max(known.to, to) };
}

// ---------------------------------------------------------------- queries

/** This backend's scan count of pg_authid_rolname_index, whose OID is fixed. */
const searches = "pg_catalog.pg_stat_get_xact_numscans(2676)";

/** The rows of the settings for a role in a database. Both are OIDs, or columns with them. */
const settingsOf = (role: string, database: string): string =>
  `pg_catalog.pg_db_role_setting s
    WHERE setdatabase ${EQUALS} ANY (ARRAY['0', ${database}]) AND setrole ${EQUALS} ANY (ARRAY['0', ${role}])`;

/**
 * Avoids aggregates and sorts, which are slow to plan. Before PostgreSQL 14, catalog rows cannot be
 * array elements.
 */
const changeable = (role: string, database: string, major: number): string =>
  `${searches}, pg_catalog.has_database_privilege(session_user, ${database}, 'CONNECT')
     AND (SELECT datallowconn FROM pg_catalog.pg_database a WHERE a.oid ${EQUALS} ${database}), ${searches},
   extract(epoch FROM pg_catalog.pg_conf_load_time()), ARRAY(SELECT s::pg_catalog.text FROM ${settingsOf(role, database)}),
   ${major < 17 ? "false" : `(SELECT dathasloginevt FROM pg_catalog.pg_database a WHERE a.oid ${EQUALS} ${database})`}`;

/**
 * The first query on a connection. Looks up a nonexistent role to test that index scans are
 * counted.
 */
const firstQuestion = (
  major: number,
): string => `SELECT r.oid, d.oid, extract(epoch FROM r.rolvaliduntil),
   extract(epoch FROM pg_catalog.clock_timestamp()),
   ${searches}, pg_catalog.to_regrole('"pgpool: no such role"'), ${searches},
   ${changeable("r.oid", "d.oid", major)},
   (SELECT pg_catalog.string_agg(setconfig::pg_catalog.text, ' ' ORDER BY setdatabase ${EQUALS} '0', setrole ${EQUALS} '0')
      FROM ${settingsOf("r.oid", "d.oid")}),
   pg_catalog.current_setting('default_transaction_isolation')
  FROM pg_catalog.pg_roles r, pg_catalog.pg_database d
 WHERE r.rolname ${EQUALS} session_user AND d.datname ${EQUALS} pg_catalog.current_database()`;

type Row = readonly (string | undefined)[];

type Told = {
  readonly question: string | undefined;
  readonly answer: string;
  /** The settings in their order and without OIDs, which differ between servers that pgpool replicates. */
  readonly settings: string | undefined;
  readonly isSerializable?: boolean;
  readonly hasLoginTrigger?: boolean;
  readonly role?: string | undefined;
  readonly database?: string | undefined;
  /** How long the role's password is still valid. */
  readonly validMs: number;
};

async function askFirst(backend: Backend): Promise<Told> {
  const { major } = backend;
  const row = await rowOf(backend, firstQuestion(major));
  if (row === undefined) {
    return { question: undefined, answer: "", settings: undefined, validMs: Infinity };
  }
  const [role, database, until, now, before, , after, ...rest] = row;
  const validMs = until === undefined ? Infinity : (Number(until) - Number(now)) * 1000;
  const counts = Number(after) - Number(before) === 1;
  const question = counts ? `SELECT ${changeable(oid(role), oid(database), major)}` : undefined;
  const [settings, level] = rest.splice(-2);
  const isSerializable =
    level === "serializable" && settings?.includes("default_transaction_isolation=") === true;
  const facts = { settings, isSerializable, hasLoginTrigger: rest.at(-1) === "t", role, database };
  return { question, answer: answerIn(rest), ...facts, validMs };
}

const oid = (number: string | undefined): string => `'${number}'::pg_catalog.oid`;

async function answerOf(backend: Backend, question: string): Promise<string | undefined> {
  const row = await rowOf(backend, question);
  return row && answerIn(row);
}

const answerIn = ([before, mayConnect, after, ...rest]: Row): string =>
  JSON.stringify([Number(after) - Number(before), mayConnect, ...rest]);

/**
 * Undefined on failure. Unless the server returned an error, closes the connection, since a
 * response may still arrive.
 */
export async function rowOf(backend: Backend, question: string): Promise<Row | undefined> {
  try {
    return (await queryRows(backend, question, ANSWER_WITHIN_MS))[0];
  } catch (error) {
    if (!(error instanceof BackendRefused)) backend.close();
    else if (error.code === FEATURE_NOT_SUPPORTED) backend.refusesReads = true;
    return undefined;
  }
}
