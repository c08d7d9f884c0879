/**
 * Reads the passwords of users without an entry in pool_passwd from a server. As in PgBouncer `auth_user`
 * runs `auth_query` there. The result is usually a verifier, with which the client proves its password. The
 * client's proof contains the key that logs in to all servers with the same verifier.
 *
 * The queries use separate connections, on which clients have no influence. A result is used only for
 * log-ins that began before its query was sent, so that no log-in fails because of an old password.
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

/** The password of a user on the server. */
export type StoredAtServer = {
  readonly credential: Credential | undefined;
  /** For the log: why there is none. */
  readonly problem?: string | undefined;
  /** The error for the client when the query has failed and may succeed later. */
  readonly outage?: PasswordUnchecked | BackendTlsFailed | undefined;
};

/** The server with the passwords is down, starting or full, or does not answer in time. */
export class PasswordUnchecked extends NotAccepting {
  /** The node to which no connection could be opened, if that is the reason. */
  readonly unreachable: NodeId | undefined;

  constructor(unreachable: NodeId | undefined) {
    super("the password cannot be checked now", { hint: "Connect again later." });
    this.unreachable = unreachable;
  }
}

/** The functions for log-ins of clients. */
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
   * Returns a function that asks whether the server still stores the password of this secret. Undefined when the
   * secret is not from `auth_query`. The function never rejects.
   */
  checkOf(
    client: { readonly user: string; readonly database: string },
    secret: BackendSecret | undefined,
  ): (() => Promise<boolean>) | undefined;
  /** Removes cached results after a failed log-in or a change of roles, since they may be outdated. */
  forget(user?: string): void;
}

type AuthQueryWorld = ProbeWorld & {
  readonly primary: () => NodeId | undefined;
  /** A clock that does not change when the machine's clock is set. */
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
    // One answer is enough, as `KeptAccess` notices later changes.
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
      return isStored ?? true; // the connection may be the only way to a server that is full
    };
  }

  #tell(error: unknown, question: AuthQuestion, wanted: string): string {
    const { sql, user, database } = question;
    // A query of somebody's own may fail of a password, which PostgreSQL then quotes.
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

/** A failed check of a kept connection is repeated after this time, so that a full server is not asked at each log-in. */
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

/**
 * The search path of these queries. With another one the owner of a database could replace functions or
 * tables of PostgreSQL.
 */
const SEARCH_PATH = "pg_catalog, public";
const LIMIT_MS = 10_000;
/**
 * An idle connection is closed after this time. DROP DATABASE waits longer than that for other sessions.
 */
const IDLE_MS = 2000;

type Row = readonly (string | undefined)[];

/** A connection for these queries, with the users whose passwords are wanted. */
class Line {
  readonly #open: () => Promise<Backend>;
  readonly #sql: string;
  readonly #onIdle: () => void;
  /** Users without a result yet. */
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

  /** If an idle connection was closed by the server, this opens a new one. */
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

/** The first two columns, which are the name and the password. */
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

/**
 * Reads the password in the form in which PostgreSQL stores it. A user's own table may have it in clear
 * text.
 */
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
