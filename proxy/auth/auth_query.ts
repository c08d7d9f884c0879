/**
 * Looks up passwords missing from pool_passwd by running `auth_query` as `auth_user`, as PgBouncer
 * does. The result is usually a SCRAM verifier. The client's proof then reveals the key for logging
 * in to every server with that verifier.
 *
 * Lookups use dedicated connections that clients cannot influence. A lookup is shared only by
 * logins that began before it was sent, so that none fails on a stale password.
 */
import { equalSecrets } from "../../core/auth/bytes.ts";
import { BackendRefused } from "../../core/auth/client.ts";
import type { BackendSecret } from "../../core/auth/exchange.ts";
import type { HbaLookupResult } from "../../core/auth/hba_match.ts";
import type { Credential } from "../../core/auth/password.ts";
import { parseVerifier } from "../../core/auth/scram_keys.ts";
import { AuthenticationFailed, BackendUnavailable, NotAccepting } from "../../core/base/errors.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { type AuthQuerySpec, authQuerySpecOf, ROLES_QUERY } from "../../core/config/auth_query.ts";
import { usesPgpoolErrors } from "../../core/config/client_errors.ts";
import { redactQuoted } from "../../core/log/redact.ts";
import { encodeText } from "../../core/wire/text.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";
import { BackendTlsFailed } from "../server/backend_tls.ts";
import { openAs, type ProbeDeps, reasonOf } from "../server/connection.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { applyRoleSearchPath } from "./search_path.ts";

/** A user's password as stored on the server. */
export type AuthQueryResult = {
  readonly credential: Credential | undefined;
  /** Why there is no credential, for the log. */
  readonly problem?: string | undefined;
  /** The user exists, but has no valid password. */
  readonly isPasswordless?: boolean | undefined;
  /** The error to send to the client after a failed lookup. */
  readonly outage?: AuthQueryUnavailable | AuthenticationFailed | undefined;
};

/** The auth_query server is down, starting, out of connections or timing out. */
export class AuthQueryUnavailable extends NotAccepting {
  /** The node that could not be reached, if that is the cause. */
  readonly unreachable: NodeId | undefined;

  constructor(unreachable: NodeId | undefined) {
    super("password lookup is temporarily unavailable", { hint: "Connect again later." });
    this.unreachable = unreachable;
  }
}

/** Password and role lookups for client logins. */
export interface ServerPasswords {
  /** Undefined when `auth_user` is not set for this database. Never rejects. */
  find(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<AuthQueryResult> | undefined;
  /**
   * All roles of which a user is a member. Undefined when `auth_user` is not set for this database. Never
   * rejects.
   */
  rolesOf(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<HbaLookupResult> | undefined;
  /**
   * Returns a function that checks whether the secret still matches the server's password, and
   * never rejects. Undefined if the secret is not from `auth_query`.
   */
  validatorFor(
    client: { readonly user: string; readonly database: string },
    secret: BackendSecret | undefined,
  ): (() => Promise<boolean>) | undefined;
  /** Drops possibly stale results after a failed login or a role change. */
  invalidate(user?: string): void;
}

type AuthQueryDeps = ProbeDeps & {
  readonly primary: () => NodeId | undefined;
  /** A monotonic clock. */
  readonly steadyClock: Clock;
};

export class AuthQuery implements ServerPasswords {
  readonly #deps: AuthQueryDeps;
  /** The connections by server, role and database. */
  readonly #connections = new Map<string, LookupConnection>();
  /** Resolves when a lookup ends, which may leave its connection idle. */
  #nextIdle = Promise.withResolvers<void>();
  readonly #passwords: ResultCache<AuthQueryResult>;
  readonly #roles: ResultCache<readonly string[]>;

  constructor(deps: AuthQueryDeps) {
    this.#deps = deps;
    const lifetimeMs = () => deps.config().auth_query_lifetime * 1000;
    this.#passwords = new ResultCache(deps.steadyClock, lifetimeMs);
    this.#roles = new ResultCache(deps.steadyClock, lifetimeMs);
  }

  find(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<AuthQueryResult> | undefined {
    const spec = authQuerySpecOf(this.#deps.config(), client.database);
    return spec && this.#find(spec, client.user);
  }

  async #find(spec: AuthQuerySpec, user: string): Promise<AuthQueryResult> {
    const node = this.#deps.primary();
    try {
      return await this.#passwords.getOrLoad(user, spec, async () => {
        const result = parseRow(await this.#lookup(spec, user), user);
        return { result, isCacheable: result.credential !== undefined };
      });
    } catch (error) {
      const problem = this.#logFailure(error, spec, `the password of "${user}"`);
      const hidesFailure = usesPgpoolErrors(this.#deps.config());
      const outage = outageOf(error, node) ?? (hidesFailure ? undefined : lookupFailed(error));
      return { credential: undefined, problem, outage };
    }
  }

  rolesOf(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<HbaLookupResult> | undefined {
    const spec = authQuerySpecOf(this.#deps.config(), client.database);
    return spec && this.#rolesOf({ ...spec, sql: ROLES_QUERY }, client.user);
  }

  async #rolesOf(spec: AuthQuerySpec, user: string): Promise<HbaLookupResult> {
    try {
      return await this.#roles.getOrLoad(user, spec, async () => {
        const [json = "[]"] = (await this.#lookup(spec, user)) ?? [];
        return { result: JSON.parse(json) as readonly string[], isCacheable: true };
      });
    } catch (error) {
      return { problem: this.#logFailure(error, spec, `the roles of "${user}"`) };
    }
  }

  validatorFor(
    { user, database }: { readonly user: string; readonly database: string },
    secret: BackendSecret | undefined,
  ): (() => Promise<boolean>) | undefined {
    if (secret?.kind !== "scram" && secret?.kind !== "md5") return undefined;
    const spec = authQuerySpecOf(this.#deps.config(), database);
    if (spec === undefined || this.#deps.credentialOf(user) !== undefined) return undefined;
    // One check is enough, since `AccessValidator` detects later changes.
    let isStored: boolean | undefined;
    let retryAt = Number.NEGATIVE_INFINITY;
    return async () => {
      try {
        if (this.#deps.steadyClock() >= retryAt)
          isStored ??= isSecretOf(parseRow(await this.#lookup(spec, user), user), secret);
      } catch (error) {
        retryAt = this.#deps.steadyClock() + CHECK_RETRY_MS;
        this.#logFailure(error, spec, `the password of "${user}"`);
      }
      return isStored ?? true; // the pooled connection may be the only way into a full server
    };
  }

  #logFailure(error: unknown, spec: AuthQuerySpec, wanted: string): string {
    const { sql, user, database } = spec;
    // An error from a custom auth_query may quote a password.
    const rawReason = reasonOf(error);
    const reason =
      error instanceof BackendRefused
        ? redactQuoted(rawReason, `${sql} ${user} ${database}`)
        : rawReason;
    const problem = `auth_user "${user}" could not look up ${wanted} in database "${database}": ${reason}`;
    this.#deps.log.write("WARNING", problem, { hint: hintFor(error, spec) });
    return problem;
  }

  invalidate(user?: string): void {
    this.#passwords.invalidate(user);
    this.#roles.invalidate(user);
  }

  async #lookup(spec: AuthQuerySpec, user: string): Promise<Row | undefined> {
    const node = this.#deps.primary();
    if (node === undefined) throw new Error("no primary server is available");
    const { hostname, port } = this.#deps.addressOf(node);
    const key = JSON.stringify([node, hostname, port, spec]);
    while (!this.#connections.has(key) && !this.#makeRoom()) await this.#nextIdle.promise;
    let connection = this.#connections.get(key);
    if (connection === undefined) {
      connection = new LookupConnection(
        () => this.#open(node, spec),
        spec.sql,
        () => this.#connections.delete(key),
      );
      this.#connections.set(key, connection);
    }
    try {
      return await connection.lookup(user);
    } finally {
      this.#nextIdle.resolve();
      this.#nextIdle = Promise.withResolvers();
    }
  }

  /** Logins to many databases must not use up the connections that max_server_connections leaves. */
  #makeRoom(): boolean {
    if (this.#deps.config().max_server_connections === 0) return true;
    for (const connection of this.#connections.values())
      if (this.#connections.size >= CONNECTIONS_MAX) connection.closeIfIdle();
    return this.#connections.size < CONNECTIONS_MAX;
  }

  async #open(node: NodeId, { user, database }: AuthQuerySpec): Promise<Backend> {
    const deps = this.#deps;
    const login = {
      ...{ user, database, parameter: "auth_user", applicationName: "pgpool auth_query" },
      password: deps.config().auth_password,
    };
    const settings = { search_path: SEARCH_PATH };
    return await openAs(
      deps,
      deps.addressOf(node),
      login,
      AbortSignal.timeout(TIMEOUT_MS),
      settings,
    );
  }
}

function isSecretOf({ credential }: AuthQueryResult, secret: BackendSecret): boolean {
  if (secret.kind === "md5") return credential?.kind === "md5" && credential.hash === secret.hash;
  if (secret.kind !== "scram" || credential?.kind !== "scram") return false;
  return equalSecrets(credential.verifier.serverKey, secret.serverKey);
}

function outageOf(error: unknown, node: NodeId | undefined): AuthQueryResult["outage"] {
  if (error instanceof BackendTlsFailed) return error;
  const isPermanent =
    error instanceof BackendRefused ? !error.isTemporary : error instanceof AuthenticationFailed;
  if (isPermanent) return undefined;
  return new AuthQueryUnavailable(error instanceof BackendUnavailable ? node : undefined);
}

const INVALID_CATALOG_NAME = "3D000";

/** Forwards only a missing database, since other server errors may quote a password. */
function lookupFailed(error: unknown): AuthenticationFailed {
  if (error instanceof BackendRefused && error.code === INVALID_CATALOG_NAME) return error;
  return new AuthenticationFailed("password lookup failed", {
    hint: "Check auth_user and auth_query. The pgpool log has the cause.",
    sqlstate: "28000",
    condition: "auth_query_failed",
  });
}

/**
 * Retry interval for validating a pooled connection, so that a full server is not queried on every
 * login.
 */
const CHECK_RETRY_MS = 10_000;
const CACHE_SIZE_MAX = 10_000;

/** Caches results for `auth_query_lifetime`. */
export class ResultCache<Result> {
  readonly #clock: Clock;
  readonly #lifetimeMs: () => number;
  /** By user, then by query. */
  readonly #users = new GenerationalCache<Map<string, { result: Result; expiresAt: number }>>({
    countMax: CACHE_SIZE_MAX,
  });
  /** Incremented on invalidation, since a lookup in flight may have read the old value. */
  #generation = 0;

  constructor(clock: Clock, lifetimeMs: () => number) {
    this.#clock = clock;
    this.#lifetimeMs = lifetimeMs;
  }

  async getOrLoad(
    user: string,
    spec: AuthQuerySpec,
    lookup: () => Promise<{ readonly result: Result; readonly isCacheable: boolean }>,
  ): Promise<Result> {
    const key = JSON.stringify(spec);
    const now = this.#clock();
    const cached = this.#users.get(user)?.get(key);
    if (cached !== undefined && now < cached.expiresAt) return cached.result;
    const generation = this.#generation;
    const { result, isCacheable } = await lookup();
    const lifetimeMs = this.#lifetimeMs();
    if (lifetimeMs === 0 || !isCacheable || generation !== this.#generation) return result;
    const results = this.#users.get(user) ?? new Map();
    this.#users.set(user, results.set(key, { result, expiresAt: now + lifetimeMs }));
    return result;
  }

  invalidate(user?: string): void {
    this.#generation++;
    if (user === undefined) this.#users.clear();
    else this.#users.delete(user);
  }
}

/** Fixed so that a database owner cannot shadow built-in functions or catalogs. */
const SEARCH_PATH = "pg_catalog";
const CONNECTIONS_MAX = 4;
const TIMEOUT_MS = 10_000;
/** Shorter than the time DROP DATABASE waits for other sessions. */
const IDLE_TIMEOUT_MS = 2000;

type Row = readonly (string | undefined)[];

/** An auth_query connection and its queue of lookups. */
class LookupConnection {
  readonly #open: () => Promise<Backend>;
  readonly #sql: string;
  readonly #onIdle: () => void;
  /** Queued lookups by user. */
  readonly #waiting = new Map<string, PromiseWithResolvers<Row | undefined>>();
  #backend: Backend | undefined;
  #isBusy = false;
  #idleTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(open: () => Promise<Backend>, sql: string, onIdle: () => void) {
    this.#open = open;
    this.#sql = sql;
    this.#onIdle = onIdle;
  }

  lookup(user: string): Promise<Row | undefined> {
    let waiting = this.#waiting.get(user);
    if (waiting === undefined) {
      waiting = Promise.withResolvers<Row | undefined>();
      this.#waiting.set(user, waiting);
    }
    if (!this.#isBusy) void this.#drainQueue();
    return waiting.promise;
  }

  async #drainQueue(): Promise<void> {
    this.#isBusy = true;
    clearTimeout(this.#idleTimer);
    // The loop also handles users that are added meanwhile.
    for (const [user, waiting] of this.#waiting) {
      this.#waiting.delete(user);
      try {
        waiting.resolve(await this.#queryWithRetry(user));
      } catch (error) {
        waiting.reject(error);
      }
    }
    this.#isBusy = false;
    this.#idleTimer = setTimeout(() => this.closeIfIdle(), IDLE_TIMEOUT_MS);
    this.#idleTimer.unref();
  }

  /** Reconnects if the server has closed the idle connection. */
  async #queryWithRetry(user: string): Promise<Row | undefined> {
    const cached = this.#backend;
    if (cached?.closed === false) {
      try {
        return await this.#query(cached, user);
      } catch (error) {
        if (error instanceof BackendRefused) throw error;
        this.#close();
      }
    }
    this.#backend = await this.#open();
    await applyRoleSearchPath(this.#backend, this.#sql, TIMEOUT_MS).catch((error: unknown) => {
      this.#close();
      throw error;
    });
    try {
      return await this.#query(this.#backend, user);
    } catch (error) {
      if (!(error instanceof BackendRefused)) this.#close();
      throw error;
    }
  }

  async #query(backend: Backend, user: string): Promise<Row | undefined> {
    const rows = await queryRows(backend, this.#sql, TIMEOUT_MS, [user]);
    backend.watchIdle(() => this.#close());
    return rows[0];
  }

  #close(): void {
    this.#backend?.close();
    this.#backend = undefined;
  }

  closeIfIdle(): void {
    if (this.#isBusy) return;
    clearTimeout(this.#idleTimer);
    this.#close();
    this.#onIdle();
  }
}

/** The first two columns are the user name and password. */
function parseRow(row: Row | undefined, user: string): AuthQueryResult {
  if (row === undefined) {
    return noCredential(`auth_query found no user "${user}" with login permission`);
  }
  const [name, password] = row;
  if (name !== user || row.length < 2) {
    return noCredential(`auth_query did not return the name and password of user "${user}"`);
  }
  if (password === undefined || password === "") {
    const problem = `user "${user}" has no password, or one that has expired`;
    return { ...noCredential(problem), isPasswordless: true };
  }
  return { credential: credentialOf(password) };
}

const noCredential = (problem: string): AuthQueryResult => ({ credential: undefined, problem });

/** Parses PostgreSQL's stored password formats. A custom table may hold cleartext. */
export function credentialOf(password: string): Credential {
  if (/^md5[0-9a-f]{32}$/.test(password)) return { kind: "md5", hash: password.slice(3) };
  if (!password.startsWith("SCRAM-SHA-256$")) {
    return { kind: "clear", password: encodeText(password) };
  }
  const verifier = parseVerifier(password);
  return verifier === undefined ? { kind: "unusable" } : { kind: "scram", verifier };
}

/** For the log: the missing GRANT. */
export function hintFor(error: unknown, { user, database }: AuthQuerySpec): string | undefined {
  if (!(error instanceof BackendRefused)) return undefined;
  return /permission denied for (?:table|view|relation) pg_authid/.test(reasonOf(error))
    ? `In database "${database}": GRANT SELECT (rolname, rolpassword, rolvaliduntil, rolcanlogin) ON pg_authid TO "${user}"`
    : undefined;
}
