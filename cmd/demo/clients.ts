/** Clients for the failover demo. Each uses one session and counts failures. */
import { setTimeout as delay } from "node:timers/promises";
import { type SqlClient, SqlError } from "../cli/sql_client.ts";
import { connectTo, type DemoContext, portOfNode } from "./context.ts";

/** Delay between statements, to limit CPU usage. */
const pauseMs = 2;

/** `at` is from performance.now(). `port` identifies the server that accepted the write. */
type Ack = { readonly number: number; readonly at: number; readonly port: number };
type Failure = { readonly at: number; readonly message: string };

abstract class Client {
  protected readonly context: DemoContext;
  sessionsLost = 0;
  #sql: SqlClient | undefined;
  #stopping = false;
  readonly #done: Promise<void>;

  constructor(context: DemoContext) {
    this.context = context;
    // Ctrl-C must not wait for a pending response.
    context.signal.addEventListener("abort", () => this.#sql?.close());
    this.#done = Promise.resolve().then(() => this.#run()); // after the subclass is initialized
  }

  /** Resolves when the last statement completes. */
  async stop(): Promise<void> {
    this.#stopping = true;
    await this.#done;
  }

  protected abstract connect(): Promise<SqlClient>;
  protected abstract runStatement(sql: SqlClient): Promise<void>;

  async #run(): Promise<void> {
    while (!this.#stopping && !this.context.signal.aborted) {
      try {
        this.#sql ??= await this.connect();
        await this.runStatement(this.#sql);
      } catch {
        // The connection is lost. `runStatement` counts statement errors.
        if (this.#sql !== undefined) this.sessionsLost++;
        this.#sql?.close();
        this.#sql = undefined;
      }
      await delay(pauseMs);
    }
    this.#sql?.close();
  }
}

/** Inserts 1, 2, 3, … Failed writes are not retried. */
export class Writer extends Client {
  readonly acked: Ack[] = [];
  readonly failed: Failure[] = [];
  #next = 1;

  protected connect(): Promise<SqlClient> {
    return connectTo(this.context);
  }

  protected async runStatement(sql: SqlClient): Promise<void> {
    const number = this.#next++;
    try {
      const text = `INSERT INTO visits VALUES (${number}) RETURNING inet_server_port()`;
      const port = Number(await sql.value(text));
      this.acked.push({ number, at: performance.now(), port });
    } catch (error) {
      const message = error instanceof Error ? error.message : String(error);
      this.failed.push({ at: performance.now(), message });
      if (!(error instanceof SqlError)) throw error;
    }
  }
}

/** Reads a table in a session whose reads go to a standby. */
export class Reader extends Client {
  reads = 0;
  failures = 0;
  slowestMs = 0;

  /** pgpool chooses the node of a session at random, so this connects again until it is a standby. */
  protected async connect(): Promise<SqlClient> {
    for (;;) {
      const sql = await connectTo(this.context);
      const port = Number(await sql.value("SELECT inet_server_port()"));
      if (port !== portOfNode(this.context, 0)) return sql;
      sql.close();
      this.context.signal.throwIfAborted();
    }
  }

  protected async runStatement(sql: SqlClient): Promise<void> {
    const start = performance.now();
    try {
      await sql.value("SELECT count(*) FROM places");
      this.reads++;
    } catch (error) {
      this.failures++;
      if (!(error instanceof SqlError)) throw error;
    }
    this.slowestMs = Math.max(this.slowestMs, performance.now() - start);
  }
}
