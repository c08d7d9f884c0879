/**
 * Adapts the `postgres` package for our commands: one session that never reconnects, with values as text.
 */
import { once } from "node:events";
import { connect, type Socket } from "node:net";
import postgres from "postgres";
import { saslprep } from "../../core/auth/saslprep.ts";
import { BackendUnavailable, PgpoolError } from "../../core/base/errors.ts";
import { decodeText, encodeText } from "../../core/wire/text.ts";
import { negotiateTls, type SqlTls, TlsUnsupported } from "./sql_tls.ts";

/** Where a server listens. */
export type SqlTarget =
  | { readonly host: string; readonly port: number; readonly tls?: SqlTls }
  /** The path of the Unix socket itself. */
  | { readonly path: string };

export type SqlLogin = {
  readonly user: string;
  readonly database: string;
  readonly applicationName?: string;
  /** If unset, the login fails when the server requires a password. */
  readonly password?: string | undefined;
};

export type SqlResult = {
  readonly columns: readonly string[];
  readonly rows: readonly (readonly (string | null)[])[];
};

/** An ErrorResponse from the server. */
export class SqlError extends PgpoolError {
  override readonly sqlstate: string;

  constructor(message: string, sqlstate: string, detail?: string) {
    super(message, { detail });
    this.sqlstate = sqlstate;
  }
}

const loginTimeoutMs = 10_000;

export class SqlClient {
  readonly #sql: postgres.Sql;
  #socket: Socket | undefined;
  /** Aborted with the error that ended the session. */
  readonly #ended = new AbortController();

  private constructor({ user, database, applicationName = "pgpool", password }: SqlLogin) {
    this.#sql = postgres({
      // Unused, but the package would validate PGHOST and PGPORT.
      host: "localhost",
      port: 5432,
      user,
      database,
      connection: { application_name: applicationName },
      max: 1,
      max_lifetime: null,
      connect_timeout: 0,
      fetch_types: false,
      ssl: false,
      // The package would read these from libpq's variables, which may be meant for other servers.
      channel_binding: "prefer",
      require_auth: "none,password,md5,scram-sha-256",
      target_session_attrs: "any",
      onnotice: () => {},
      // The package reconnects silently, which would lose session state and hide failures.
      socket: () => {
        this.#ended.signal.throwIfAborted();
        return this.#socket as Socket;
      },
      password: () => {
        if (password !== undefined) return password;
        this.#end(new SqlError("the server requires a password", "28000"));
        return new Promise<string>(() => {}); // the package does not handle a rejection
      },
    });
  }

  /** Connects and logs in. As in libpq, `allow` and `prefer` retry with or without TLS. */
  static async connect(target: SqlTarget, login: SqlLogin): Promise<SqlClient> {
    const mode = ("tls" in target && target.tls?.mode) || "disable";
    const usesTls = mode !== "disable" && mode !== "allow";
    try {
      return await SqlClient.#attempt(target, login, usesTls);
    } catch (first) {
      if (first instanceof BackendUnavailable || (mode !== "allow" && mode !== "prefer"))
        throw first;
      return await SqlClient.#attempt(target, login, !usesTls).catch((second: unknown) => {
        throw moreRelevant(first, second);
      });
    }
  }

  static async #attempt(target: SqlTarget, login: SqlLogin, usesTls: boolean): Promise<SqlClient> {
    const client = new SqlClient(login);
    try {
      await client.#login(target, usesTls, "");
      return client;
    } catch (error) {
      client.#end(error);
      // The package omits SASLprep, which applies to SCRAM but not to other methods.
      const password = login.password && decodeText(saslprep(encodeText(login.password)));
      const isWrongPassword = error instanceof SqlError && error.sqlstate === "28P01";
      if (!isWrongPassword || password === login.password) throw error;
      return await SqlClient.#attempt(target, { ...login, password }, usesTls);
    }
  }

  /** One query without TLS. Unlike `connect`, it adds no empty query to pgpool's log and counters. */
  static async queryOnce(
    target: SqlTarget & { readonly tls?: never },
    login: SqlLogin,
    sql: string,
  ): Promise<SqlResult> {
    const client = new SqlClient(login);
    return await client.#login(target, false, sql).finally(() => client.#disconnect());
  }

  /** Runs one statement, or several that return no rows. */
  async query(sql: string): Promise<SqlResult> {
    this.#ended.signal.throwIfAborted();
    const result = await this.#unlessEnded(this.#sql.unsafe(sql).raw());
    // After a query has failed between rows, the package leaves holes in the next result.
    const rows = result.filter(Boolean);
    return {
      columns: result.columns?.map(({ name }) => name) ?? [],
      rows: rows.map((row) => row.map((value) => (value === null ? null : decodeText(value)))),
    };
  }

  /** First column of the first row. */
  async value(sql: string): Promise<string | null> {
    return (await this.query(sql)).rows[0]?.[0] ?? null;
  }

  close(): void {
    void this.#disconnect();
  }

  async #disconnect(): Promise<void> {
    await this.#sql.end({ timeout: 0 });
    this.#socket?.destroySoon();
  }

  /** The package logs in only when it has a query to send. */
  async #login(target: SqlTarget, usesTls: boolean, sql: string): Promise<SqlResult> {
    const timer = setTimeout(() => {
      const isLoggedIn = "server_version" in this.#sql.parameters;
      if (!isLoggedIn) this.#end(new Error("the server did not respond"));
    }, loginTimeoutMs);
    try {
      await this.#unlessEnded(this.#open(target, usesTls));
      return await this.query(sql);
    } finally {
      clearTimeout(timer);
    }
  }

  async #open(target: SqlTarget, usesTls: boolean): Promise<void> {
    const socket = "path" in target ? connect(target.path) : connect(target.port, target.host);
    this.#adopt(socket);
    await once(socket, "connect");
    if (usesTls && "host" in target && target.tls !== undefined) {
      this.#adopt(await negotiateTls(socket, target.host, target.tls));
    }
  }

  #adopt(socket: Socket): void {
    this.#socket = socket;
    socket.on("error", (error) => this.#end(error));
    socket.on("close", () => this.#end(new Error("the server closed the connection")));
  }

  #end(error: unknown): void {
    this.#ended.abort(convertError(error));
    this.#socket?.destroy();
  }

  #unlessEnded<T>(work: Promise<T>): Promise<T> {
    const { signal } = this.#ended;
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    // Deferred, so that a more specific error of `work` is reported first.
    const onEnd = () => setImmediate(reject, signal.reason);
    signal.addEventListener("abort", onEnd);
    work.then(resolve, (error: unknown) => reject(convertError(error)));
    return promise.finally(() => signal.removeEventListener("abort", onEnd));
  }
}

/** Chooses between the errors of the attempts with and without TLS. */
function moreRelevant(first: unknown, second: unknown): unknown {
  if (first instanceof TlsUnsupported) return second;
  if (second instanceof TlsUnsupported) return first;
  // 28000 usually means only that pg_hba.conf has no entry for the fallback.
  return second instanceof SqlError && second.sqlstate === "28000" ? first : second;
}

function convertError(error: unknown): unknown {
  if (error instanceof PgpoolError || !(error instanceof Error)) return error;
  if (error instanceof postgres.PostgresError)
    return new SqlError(error.message, error.code, error.detail);
  // The package's message names its default address, not that of our socket.
  const isClosed = "code" in error && error.code === "CONNECTION_CLOSED";
  return new BackendUnavailable(isClosed ? "the server closed the connection" : error.message, {
    cause: error,
  });
}
