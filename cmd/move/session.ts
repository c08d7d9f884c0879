/** The connections of `pgpool move` to a primary: one session per database. */

import { setTimeout as delay } from "node:timers/promises";
import { PgpoolError } from "../../core/base/errors.ts";
import type { Conninfo } from "../../core/failover/servers/conninfo.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import { SqlClient, SqlError } from "../cli/sql_client.ts";
import { tlsFromEnvironment } from "../cli/sql_tls.ts";
import { MoveFailed } from "./errors.ts";
import {
  type Blocker,
  readBlockers,
  readWriters,
  waitForTransactions,
  waitsForStandby,
} from "./locks.ts";

/** Lets a superuser's session write to a fenced database. */
export const BYPASS_SETTING = "pgpool_move.bypass";
/** An arbitrary advisory lock key, which excludes concurrent moves. */
const LOCK_KEY = "8099284212367191413";

/** Parameters that a server does not have are skipped. */
const SETTINGS = {
  search_path: "pg_catalog",
  default_transaction_read_only: "off",
  default_transaction_isolation: "read committed",
  synchronous_commit: "on",
  // Clients queue behind a lock request, so it must not wait for long.
  lock_timeout: "1s",
  // Autovacuum is canceled after this time.
  deadlock_timeout: "200ms",
  statement_timeout: "0",
  transaction_timeout: "0",
  idle_session_timeout: "0",
  idle_in_transaction_session_timeout: "0",
  client_connection_check_interval: "1s",
};

/** lock_not_available and deadlock_detected. */
const LOCK_ERRORS = ["55P03", "40P01"];
/** Well below lock_timeout, because the blockers are visible only during the wait. */
const BLOCKER_POLL_MS = 300;
/** A commit that waits for a synchronous standby is reported after about a second. */
const STANDBY_NOTICE_POLLS = 3;

const TLS_VARIABLES = {
  sslmode: "PGSSLMODE",
  sslrootcert: "PGSSLROOTCERT",
  sslcrl: "PGSSLCRL",
  sslcert: "PGSSLCERT",
  sslkey: "PGSSLKEY",
};

export type Endpoint = { readonly side: "source" | "target"; readonly conninfo: Conninfo };

type Print = (line: string) => void;

export class Session implements Disposable {
  readonly endpoint: Endpoint;
  readonly database: string;
  readonly signal: AbortSignal;
  readonly #client: SqlClient;
  readonly #print: Print;
  #pid = "";

  private constructor(
    endpoint: Endpoint,
    database: string,
    client: SqlClient,
    signal: AbortSignal,
    print: Print,
  ) {
    this.endpoint = endpoint;
    this.database = database;
    this.signal = signal;
    this.#client = client;
    this.#print = print;
  }

  static async open(
    endpoint: Endpoint,
    database: string,
    signal: AbortSignal,
    print: Print,
  ): Promise<Session> {
    const client = await unlessAborted(connect(endpoint, database), signal);
    const session = new Session(endpoint, database, client, signal, print);
    try {
      await session.#configure();
      return session;
    } catch (error) {
      session.close();
      throw error;
    }
  }

  async #configure(): Promise<void> {
    if (await this.accepts("SHOW pool_version"))
      throw new MoveFailed(`the ${this.endpoint.side} is a pgpool`, {
        hint: "Specify the primary.",
      });
    const values = Object.entries(SETTINGS).map((pair) => `(${pair.map(literal)})`);
    await this.rows(`SELECT pg_catalog.set_config(name, value, false)
      FROM (VALUES ${values}) wanted (name, value) JOIN pg_catalog.pg_settings USING (name)`);
    await this.rows(`SET ${BYPASS_SETTING} = on`);
    this.#pid = await this.value("SELECT pg_backend_pid()");
  }

  async lock(): Promise<void> {
    if (await this.test(`pg_try_advisory_lock(${LOCK_KEY})`)) return;
    throw new MoveFailed(`another "pgpool move" is running on the ${this.endpoint.side}`);
  }

  /** Only for the unused cluster, whose synchronous standbys may have been stopped. */
  async commitLocally(): Promise<void> {
    await this.rows("SET synchronous_commit = local");
  }

  /** Another session of the same database, which the caller closes. */
  duplicate(): Promise<Session> {
    return Session.open(this.endpoint, this.database, this.signal, this.#print);
  }

  /** A new session. The lock ensures that a statement of this one cannot commit later. */
  async reopen(signal: AbortSignal): Promise<Session> {
    this.close();
    const next = await Session.open(this.endpoint, this.database, signal, this.#print);
    await next.rows(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
      WHERE pid = ${this.#pid} AND pid <> pg_backend_pid() AND application_name = 'pgpool move'`);
    await next.rows(`SELECT pg_advisory_lock(${LOCK_KEY})`);
    return next;
  }

  /** NULL is returned as an empty string. After a lock timeout, retries when the blockers have ended. */
  async rows(sql: string): Promise<string[][]> {
    while (true) {
      const done = new AbortController();
      let blockers: readonly Blocker[] = [];
      // Without the blockers, the statement is still retried.
      this.#watchBlockers(done.signal, (found) => {
        blockers = found;
      }).catch(() => {});
      try {
        return await this.#query(sql);
      } catch (error) {
        const { cause } = error as Error;
        const isLockError = cause instanceof SqlError && LOCK_ERRORS.includes(cause.sqlstate);
        if (this.signal.aborted ? blockers.length === 0 : !isLockError) throw error;
      } finally {
        done.abort();
      }
      if (sql.startsWith("BEGIN") && !this.signal.aborted) await this.#query("ROLLBACK");
      // After an interruption, this fails at once and names the blockers.
      await this.#waitFor(blockers);
    }
  }

  /** Waits for the transactions, also prepared ones, that are writing now. Takes no lock. */
  async waitForWriters(): Promise<void> {
    await this.#waitFor(await readWriters((sql) => this.rows(sql)));
  }

  #waitFor(blockers: readonly Blocker[]): Promise<void> {
    const print = (line: string) => this.#print(`${line} on the ${this.endpoint.side}`);
    return waitForTransactions((sql) => this.#query(sql), blockers, print);
  }

  /** Also reports a wait for a synchronous standby. Connects only if the statement is slow. */
  async #watchBlockers(done: AbortSignal, report: (found: Blocker[]) => void): Promise<void> {
    await delay(BLOCKER_POLL_MS, undefined, { signal: done });
    if (this.#pid === "") return;
    const client = await connect(this.endpoint, this.database);
    try {
      await client.query("SET search_path = pg_catalog");
      const query = (sql: string) => textRows(client, sql);
      let standbyPolls = 0;
      while (!done.aborted) {
        const found = await readBlockers(query, this.#pid);
        if (found.length > 0) report(found);
        if ((await waitsForStandby(query, this.#pid)) && ++standbyPolls === STANDBY_NOTICE_POLLS) {
          this.#print(
            `waiting for a synchronous standby of the ${this.endpoint.side}; start it, or change synchronous_standby_names`,
          );
        }
        await delay(BLOCKER_POLL_MS, undefined, { signal: done });
      }
    } finally {
      client.close();
    }
  }

  async #query(sql: string): Promise<string[][]> {
    this.signal.throwIfAborted();
    try {
      return await unlessAborted(textRows(this.#client, sql), this.signal);
    } catch (error) {
      this.signal.throwIfAborted();
      throw failure(
        `a query failed in database "${this.database}" on the ${this.endpoint.side}`,
        error,
      );
    }
  }

  async column(sql: string): Promise<string[]> {
    return (await this.rows(sql)).map(([value = ""]) => value);
  }

  async value(sql: string): Promise<string> {
    return (await this.column(sql))[0] ?? "";
  }

  async test(condition: string): Promise<boolean> {
    return (await this.value(`SELECT ${condition}`)) === "t";
  }

  /** False if the statement fails with an error of class 42, such as an undefined operator. */
  async accepts(sql: string): Promise<boolean> {
    try {
      await this.rows(sql);
      return true;
    } catch (error) {
      const { cause } = error as Error;
      if (cause instanceof SqlError && cause.sqlstate.startsWith("42")) return false;
      throw error;
    }
  }

  close(): void {
    this.#client.close();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}

async function textRows(client: SqlClient, sql: string): Promise<string[][]> {
  const { rows } = await client.query(sql);
  return rows.map((row) => row.map((value) => value ?? ""));
}

async function connect({ side, conninfo }: Endpoint, database: string): Promise<SqlClient> {
  const env = { ...process.env };
  for (const [option, name] of Object.entries(TLS_VARIABLES))
    env[name] = conninfo.get(option) ?? env[name];
  const [host = "", port, user = "", password] = ["host", "port", "user", "password"].map((name) =>
    conninfo.get(name),
  );
  const target = host.startsWith("/")
    ? { path: `${host}/.s.PGSQL.${port}` }
    : { host, port: Number(port), tls: tlsFromEnvironment(env) };
  const login = { user, password, database, applicationName: "pgpool move" };
  return await SqlClient.connect(target, login).catch((error: unknown) => {
    throw failure(`could not connect to database "${database}" on the ${side}`, error);
  });
}

function failure(message: string, cause: unknown): MoveFailed {
  const detail = cause instanceof PgpoolError ? cause.detail : undefined;
  return new MoveFailed(`${message}: ${(cause as Error).message}`, { detail, cause });
}

export function unlessAborted<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  const { promise, resolve, reject } = Promise.withResolvers<T>();
  const abort = () => reject(signal.reason);
  signal.addEventListener("abort", abort);
  if (signal.aborted) abort();
  work.then(resolve, reject);
  return promise.finally(() => signal.removeEventListener("abort", abort));
}
