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
import type { BackendSecret } from "../../core/auth/dialogue.ts";
import type { HbaAnswer } from "../../core/auth/hba_match.ts";
import type { Credential } from "../../core/auth/password.ts";
import { parseVerifier } from "../../core/auth/scram_keys.ts";
import { AuthenticationFailed, BackendUnavailable, NotAccepting } from "../../core/base/errors.ts";
import type { Clock } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { type AuthQuestion, authQuestionOf, ROLES_QUERY } from "../../core/config/auth_query.ts";
import { quotesOnly } from "../../core/log/redact.ts";
import { encodeText } from "../../core/wire/text.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import { BackendTlsFailed } from "../backend/backend_tls.ts";
import { openAs, type ProbeWorld, reasonOf } from "../backend/connection.ts";

/** A user's password as stored on the server. */
export type StoredAtServer = {
  readonly credential: Credential | undefined;
  /** Why there is no credential, for the log. */
  readonly problem?: string | undefined;
  /** The error to send to the client after a transient failure. */
  readonly outage?: PasswordUnchecked | BackendTlsFailed | undefined;
};

/** The auth_query server is down, starting, out of connections or timing out. */
export class PasswordUnchecked extends NotAccepting {
  /** The node that could not be reached, if that is the cause. */
  readonly unreachable: NodeId | undefined;

  constructor(unreachable: NodeId | undefined) {
    super("the password cannot be checked now", { hint: "Connect again later." });
    this.unreachable = unreachable;
  }
}

/** Password and role lookups for client logins. */
export interface ServerPasswords {
  /** Undefined when `auth_user` is not set for this database. Never rejects. */
  find(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<StoredAtServer> | undefined;
  /**
   * All roles of which a user is a member. Undefined when `auth_user` is not set for this database. Never
   * rejects.
   */
  rolesOf(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<HbaAnswer> | undefined;
  /**
   * Returns a function that checks whether the secret still matches the server's password, and
   * never rejects. Undefined if the secret is not from `auth_query`.
   */
  checkOf(
    client: { readonly user: string; readonly database: string },
    secret: BackendSecret | undefined,
  ): (() => Promise<boolean>) | undefined;
  /** Drops possibly stale results after a failed login or a role change. */
  forget(user?: string): void;
}

type AuthQueryWorld = ProbeWorld & {
  readonly primary: () => NodeId | undefined;
  /** A monotonic clock. */
  readonly steadyClock: Clock;
};

export class AuthQuery implements ServerPasswords {
  readonly #world: AuthQueryWorld;
  /** The connections by server, role and database. */
  readonly #lines = new Map<string, Line>();
  readonly #passwords: Memory<StoredAtServer>;
  readonly #roles: Memory<readonly string[]>;

  constructor(world: AuthQueryWorld) {
    this.#world = world;
    const lifetimeMs = () => world.config().auth_query_lifetime * 1000;
    this.#passwords = new Memory(world.steadyClock, lifetimeMs);
    this.#roles = new Memory(world.steadyClock, lifetimeMs);
  }

  find(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<StoredAtServer> | undefined {
    const question = authQuestionOf(this.#world.config(), client.database);
    return question && this.#find(question, client.user);
  }

  async #find(question: AuthQuestion, user: string): Promise<StoredAtServer> {
    const node = this.#world.primary();
    try {
      return await this.#passwords.recall(user, question, async () => {
        const answer = answerOf(await this.#ask(question, user), user);
        return { answer, isKept: answer.credential !== undefined };
      });
    } catch (error) {
      const problem = this.#tell(error, question, `the password of "${user}"`);
      return { credential: undefined, problem, outage: outageOf(error, node) };
    }
  }

  rolesOf(client: {
    readonly user: string;
    readonly database: string;
  }): Promise<HbaAnswer> | undefined {
    const question = authQuestionOf(this.#world.config(), client.database);
    return question && this.#rolesOf({ ...question, sql: ROLES_QUERY }, client.user);
  }

  async #rolesOf(question: AuthQuestion, user: string): Promise<HbaAnswer> {
    try {
      return await this.#roles.recall(user, question, async () => {
        const [json = "[]"] = (await this.#ask(question, user)) ?? [];
        return { answer: JSON.parse(json) as readonly string[], isKept: true };
      });
    } catch (error) {
      return { problem: this.#tell(error, question, `the roles of "${user}"`) };
    }
  }

  checkOf(
    { user, database }: { readonly user: string; readonly database: string },
    secret: BackendSecret | undefined,
  ): (() => Promise<boolean>) | undefined {
    if (secret?.kind !== "scram" && secret?.kind !== "md5") return undefined;
    const question = authQuestionOf(this.#world.config(), database);
    if (question === undefined || this.#world.credentialOf(user) !== undefined) return undefined;
    // One check is enough, since `KeptAccess` detects later changes.
    let isStored: boolean | undefined;
    let retryAt = Number.NEGATIVE_INFINITY;
    return async () => {
      try {
        if (this.#world.steadyClock() >= retryAt)
          isStored ??= isSecretOf(answerOf(await this.#ask(question, user), user), secret);
      } catch (error) {
        retryAt = this.#world.steadyClock() + CHECK_RETRY_MS;
        this.#tell(error, question, `the password of "${user}"`);
      }
      return isStored ?? true; // the pooled connection may be the only way into a full server
    };
  }

  #tell(error: unknown, question: AuthQuestion, wanted: string): string {
    const { sql, user, database } = question;
    // An error from a custom auth_query may quote a password.
    const said = reasonOf(error);
    const reason =
      error instanceof BackendRefused ? quotesOnly(said, `${sql} ${user} ${database}`) : said;
    const problem = `auth_user "${user}" could not ask for ${wanted} in database "${database}": ${reason}`;
    this.#world.log.write("WARNING", problem, { hint: hintFor(error, question) });
    return problem;
  }

  forget(user?: string): void {
    this.#passwords.forget(user);
    this.#roles.forget(user);
  }

  async #ask(question: AuthQuestion, user: string): Promise<Row | undefined> {
    const node = this.#world.primary();
    if (node === undefined) throw new Error("there is no server to ask");
    const key = JSON.stringify([node, question]);
    let line = this.#lines.get(key);
    if (line === undefined) {
      line = new Line(
        () => this.#open(node, question),
        question.sql,
        () => this.#lines.delete(key),
      );
      this.#lines.set(key, line);
    }
    return await line.ask(user);
  }

  async #open(node: NodeId, { user, database }: AuthQuestion): Promise<Backend> {
    const world = this.#world;
    const asker = {
      ...{ user, database, parameter: "auth_user", applicationName: "pgpool auth_query" },
      password: world.config().auth_password,
    };
    const settings = { search_path: SEARCH_PATH };
    return await openAs(
      world,
      world.addressOf(node),
      asker,
      AbortSignal.timeout(LIMIT_MS),
      settings,
    );
  }
}

function isSecretOf({ credential }: StoredAtServer, secret: BackendSecret): boolean {
  if (secret.kind === "md5") return credential?.kind === "md5" && credential.hash === secret.hash;
  if (secret.kind !== "scram" || credential?.kind !== "scram") return false;
  return equalSecrets(credential.verifier.serverKey, secret.serverKey);
}

function outageOf(error: unknown, node: NodeId | undefined): StoredAtServer["outage"] {
  if (error instanceof BackendTlsFailed) return error;
  const isLasting =
    error instanceof BackendRefused ? !error.isTemporary : error instanceof AuthenticationFailed;
  if (isLasting) return undefined;
  return new PasswordUnchecked(error instanceof BackendUnavailable ? node : undefined);
}

/**
 * Retry interval for validating a pooled connection, so that a full server is not queried on every
 * login.
 */
const CHECK_RETRY_MS = 10_000;
const REMEMBERED_MAX = 10_000;

/** Caches results for `auth_query_lifetime`. */
class Memory<Answer> {
  readonly #clock: Clock;
  readonly #lifetimeMs: () => number;
  /** By user, then by query. */
  readonly #users = new Map<string, Map<string, { answer: Answer; until: number }>>();

  constructor(clock: Clock, lifetimeMs: () => number) {
    this.#clock = clock;
    this.#lifetimeMs = lifetimeMs;
  }

  async recall(
    user: string,
    question: AuthQuestion,
    ask: () => Promise<{ readonly answer: Answer; readonly isKept: boolean }>,
  ): Promise<Answer> {
    const key = JSON.stringify(question);
    const now = this.#clock();
    const known = this.#users.get(user)?.get(key);
    if (known !== undefined && now < known.until) return known.answer;
    const { answer, isKept } = await ask();
    const lifetimeMs = this.#lifetimeMs();
    if (lifetimeMs === 0 || !isKept) return answer;
    if (this.#users.size >= REMEMBERED_MAX) this.#users.clear();
    const answers = this.#users.get(user) ?? new Map();
    this.#users.set(user, answers.set(key, { answer, until: now + lifetimeMs }));
    return answer;
  }

  forget(user?: string): void {
    if (user === undefined) this.#users.clear();
    else this.#users.delete(user);
  }
}

/** Fixed so that a database owner cannot shadow built-in functions or catalogs. */
const SEARCH_PATH = "pg_catalog, public";
const LIMIT_MS = 10_000;
/** Shorter than the time DROP DATABASE waits for other sessions. */
const IDLE_MS = 2000;

type Row = readonly (string | undefined)[];

/** An auth_query connection and its queue of lookups. */
class Line {
  readonly #open: () => Promise<Backend>;
  readonly #sql: string;
  readonly #onIdle: () => void;
  /** Queued lookups by user. */
  readonly #waiting = new Map<string, PromiseWithResolvers<Row | undefined>>();
  #backend: Backend | undefined;
  #isAsking = false;
  #idle: ReturnType<typeof setTimeout> | undefined;

  constructor(open: () => Promise<Backend>, sql: string, onIdle: () => void) {
    this.#open = open;
    this.#sql = sql;
    this.#onIdle = onIdle;
  }

  ask(user: string): Promise<Row | undefined> {
    let waiting = this.#waiting.get(user);
    if (waiting === undefined) {
      waiting = Promise.withResolvers<Row | undefined>();
      this.#waiting.set(user, waiting);
    }
    if (!this.#isAsking) void this.#work();
    return waiting.promise;
  }

  async #work(): Promise<void> {
    this.#isAsking = true;
    clearTimeout(this.#idle);
    // The loop also handles users that are added meanwhile.
    for (const [user, waiting] of this.#waiting) {
      this.#waiting.delete(user);
      try {
        waiting.resolve(await this.#answerFor(user));
      } catch (error) {
        waiting.reject(error);
      }
    }
    this.#isAsking = false;
    this.#idle = setTimeout(() => this.#leave(), IDLE_MS);
    this.#idle.unref();
  }

  /** Reconnects if the server has closed the idle connection. */
  async #answerFor(user: string): Promise<Row | undefined> {
    const known = this.#backend;
    if (known?.closed === false) {
      try {
        return await this.#query(known, user);
      } catch (error) {
        if (error instanceof BackendRefused) throw error;
        this.#close();
      }
    }
    this.#backend = await this.#open();
    try {
      return await this.#query(this.#backend, user);
    } catch (error) {
      if (!(error instanceof BackendRefused)) this.#close();
      throw error;
    }
  }

  async #query(backend: Backend, user: string): Promise<Row | undefined> {
    const rows = await queryRows(backend, this.#sql, LIMIT_MS, [user]);
    backend.watch(() => this.#close());
    return rows[0];
  }

  #close(): void {
    this.#backend?.close();
    this.#backend = undefined;
  }

  #leave(): void {
    if (this.#isAsking) return;
    this.#close();
    this.#onIdle();
  }
}

/** The first two columns are the user name and password. */
function answerOf(row: Row | undefined, user: string): StoredAtServer {
  if (row === undefined) {
    return none(`auth_query finds no user "${user}" who may log in`);
  }
  const [name, password] = row;
  if (name !== user || row.length < 2) {
    return none(`auth_query does not give the name and the password of user "${user}"`);
  }
  if (password === undefined || password === "") {
    return none(`user "${user}" has no password, or one that has expired`);
  }
  return { credential: credentialOf(password) };
}

const none = (problem: string): StoredAtServer => ({ credential: undefined, problem });

/** Parses PostgreSQL's stored password formats. A custom table may hold cleartext. */
function credentialOf(password: string): Credential {
  if (/^md5[0-9a-f]{32}$/.test(password)) return { kind: "md5", hash: password.slice(3) };
  if (!password.startsWith("SCRAM-SHA-256$")) {
    return { kind: "clear", password: encodeText(password) };
  }
  const verifier = parseVerifier(password);
  return verifier === undefined ? { kind: "unusable" } : { kind: "scram", verifier };
}

/** For the log: the missing GRANT. */
export function hintFor(error: unknown, { user, database }: AuthQuestion): string | undefined {
  if (!(error instanceof BackendRefused)) return undefined;
  return /permission denied for (?:table|view|relation) pg_authid/.test(reasonOf(error))
    ? `In database "${database}": GRANT SELECT (rolname, rolpassword, rolvaliduntil, rolcanlogin) ON pg_authid TO "${user}"`
    : undefined;
}
