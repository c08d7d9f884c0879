/**
 * Rate-limited clients that record a history: two writers and a reader on each pgpool, and a
 * writer on each server's Unix socket, which no partition affects.
 */
import {
  eventually,
  type Postgres,
  pause,
  RawClient,
  superuser,
  type Target,
} from "../cluster/harness/harness.ts";
import { type Cluster, serverName } from "./cluster.ts";
import type { Primary, Read, Write } from "./history.ts";
import { RECOVERY_DEADLINE_MS } from "./inspection.ts";

const INTERVAL_MS = 200;
/** Longer than any wait for recovery, so that a reconnect cannot hide a hung client. */
const CLIENT_TIMEOUT_MS = 240_000;
/** Each read also returns about this many of the latest rows. */
const RECENT_ROWS = 100;

type Client = {
  readonly name: string;
  readonly target: Target;
  readonly isDirect: boolean;
  readonly operation: "write" | "transaction" | "read";
  connection?: RawClient | undefined;
  /** When its last successful operation began. */
  succeededAt?: number;
  isBusy?: boolean;
  isSuspended?: boolean;
};

/** A read-only default is no fence. Standbys would log every rejected write. */
const directParameters = { default_transaction_read_only: "off", log_min_messages: "fatal" };

export class Workload {
  readonly writes: Write[] = [];
  readonly reads: Read[] = [];
  readonly primaries: Primary[] = [];
  readonly observedIds = new Set<number>();
  /** Errors of pgpool's clients. */
  readonly errors: string[] = [];
  readonly #serverPorts: readonly number[];
  readonly #clients: readonly Client[];
  readonly #loops: readonly Promise<void>[];
  #nextId = 1;
  #isStopped = false;
  #isPaused = false;

  constructor({ servers, pgpools }: Cluster) {
    this.#serverPorts = servers.map(({ port }) => port);
    const operations = ["write", "transaction", "read"] as const;
    this.#clients = [
      ...pgpools.flatMap(({ tcp: target }, id) =>
        operations.map((operation) => ({
          name: `${operation} client of pgpool${id}`,
          target,
          isDirect: false,
          operation,
        })),
      ),
      ...servers.map(
        ({ socketPath: path }, node): Client => ({
          name: `client of ${serverName(node)}`,
          target: { path },
          isDirect: true,
          operation: "transaction", // its INSERT returns even where commits block
        }),
      ),
    ];
    this.#loops = this.#clients.map((client) => this.#run(client));
  }

  /** Waits until a pgpool acknowledges a new write, on a server other than `except`. */
  async untilWritable(except?: string): Promise<void> {
    const since = performance.now();
    await eventually(
      () =>
        this.writes.some(
          ({ isDirect, sentAt, server }) => sentAt > since && !isDirect && server !== except,
        ),
      Boolean,
      {
        deadlineMs: RECOVERY_DEADLINE_MS,
        what: except === undefined ? "a write" : `a successor of ${except}`,
      },
    );
  }

  /** Waits until every client of pgpool completes a new operation. */
  async untilAllSucceed(): Promise<void> {
    const since = performance.now();
    const isBlocked = ({ isDirect, succeededAt = 0 }: Client) => !isDirect && succeededAt < since;
    await eventually(
      () => this.#clients.filter(isBlocked).map(({ name }) => name),
      (blocked) => blocked.length === 0,
      { deadlineMs: RECOVERY_DEADLINE_MS, what: "all clients to succeed" },
    );
  }

  /** For a server that an operator makes writable, which pgpool cannot prevent. */
  suspendDirectWrites({ socketPath }: Postgres): void {
    for (const client of this.#clients)
      if ("path" in client.target && client.target.path === socketPath) client.isSuspended = true;
  }

  resumeDirectWrites(): void {
    for (const client of this.#clients) client.isSuspended = false;
  }

  /** Sends one recorded write on the caller's connection to a pgpool. */
  write(connection: RawClient): Promise<void> {
    return this.#write({ operation: "write", isDirect: false }, connection);
  }

  /** Runs `body` while no operation is in progress. */
  async whilePaused<T>(body: () => Promise<T>): Promise<T> {
    this.#isPaused = true;
    try {
      await eventually(
        () => this.#clients.filter(({ isBusy }) => isBusy).map(({ name }) => name),
        (busy) => busy.length === 0,
        { what: "all operations to finish" },
      );
      return await body();
    } finally {
      this.#isPaused = false;
    }
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    for (const { connection } of this.#clients) connection?.destroy();
    await Promise.all(this.#loops);
  }

  async #run(client: Client): Promise<void> {
    while (!this.#isStopped) {
      if (!this.#isPaused && !client.isSuspended) await this.#operate(client);
      // Without jitter, a read would always follow a write by the same time.
      await pause(INTERVAL_MS * (0.5 + Math.random()));
    }
  }

  async #operate(client: Client): Promise<void> {
    const startedAt = performance.now();
    client.isBusy = true;
    try {
      const connection = client.connection ?? (await this.#connect(client));
      if (client.operation === "read") await this.#read(client, connection);
      else await this.#write(client, connection);
      client.succeededAt = startedAt;
    } catch (error) {
      if (!client.isDirect)
        this.errors.push(`${new Date().toISOString()} ${client.name}: ${error}`);
      await this.#rollBack(client);
    }
    client.isBusy = false;
  }

  async #connect(client: Client): Promise<RawClient> {
    const connection = await RawClient.connect(client.target, CLIENT_TIMEOUT_MS);
    client.connection = connection;
    if (this.#isStopped) connection.destroy();
    const parameters = client.isDirect ? directParameters : {};
    const { error } = await connection.login({ user: superuser, parameters });
    if (error === undefined) return connection;
    connection.destroy();
    throw new Error(`login failed: ${error.M}`);
  }

  /** Keeps the session if possible, because sessions that survive a failover must be correct too. */
  async #rollBack(client: Client): Promise<void> {
    try {
      await client.connection?.rows("ROLLBACK");
    } catch {
      client.connection?.destroy();
      client.connection = undefined;
    }
  }

  async #write(
    { operation, isDirect }: Pick<Client, "operation" | "isDirect">,
    connection: RawClient,
  ): Promise<void> {
    const id = this.#nextId++;
    if (operation === "transaction") await connection.rows("BEGIN");
    let sentAt = performance.now();
    const [{ port, timeline: hex, lsn } = {}] = await connection.rows(
      `INSERT INTO writes VALUES (${id}) RETURNING current_setting('port') AS port, left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline, pg_current_wal_insert_lsn() - '0/0' AS lsn`,
    );
    const timeline = Number.parseInt(String(hex), 16);
    const server = this.#serverAt(Number(port));
    if (!this.primaries.some((each) => each.server === server && each.timeline === timeline))
      this.primaries.push({ server, timeline });
    if (operation === "transaction") {
      sentAt = performance.now();
      const { tags, errors } = await connection.query("COMMIT");
      if (tags[0] !== "COMMIT")
        throw new Error(`COMMIT failed: ${errors[0]?.M ?? tags[0] ?? "connection closed"}`);
    }
    const ackedAt = performance.now();
    this.writes.push({ id, isDirect, sentAt, ackedAt, server, timeline, lsn: Number(lsn) });
  }

  async #read({ name: client }: Client, connection: RawClient): Promise<void> {
    const latest = this.writes.at(-1);
    if (latest === undefined) return;
    const { id } = latest;
    // Without the delay, the read would be too short to be sent to a standby.
    const [{ ids, port } = {}] = await connection.rows(
      `SELECT string_agg(id::text, ',') AS ids, inet_server_port() AS port, delay() FROM writes WHERE id > ${id - RECENT_ROWS}`,
    );
    const found = ids?.split(",").map(Number) ?? [];
    for (const each of found) this.observedIds.add(each);
    const server = this.#serverAt(Number(port));
    this.reads.push({
      id,
      client,
      server,
      isOnStandby: server !== latest.server,
      isFound: found.includes(id),
      endedAt: performance.now(),
    });
  }

  #serverAt(port: number): string {
    return serverName(this.#serverPorts.indexOf(port));
  }
}
