/**
 * Runs clients that insert each number once into `acked (id int)`, and records which inserts were
 * acknowledged, by which server, and all errors.
 */
import { eventually, type Pgpool, pause, RawClient, superuser } from "./harness.ts";

/** `at` is performance.now(), and `port` that of the server that has accepted the write. */
export type Ack = { readonly id: number; readonly at: number; readonly port: number };

export class WriteLoad {
  readonly acked: Ack[] = [];
  /** The errors of statements and logins. */
  readonly failures: string[] = [];
  /** The number of sessions that have ended unexpectedly. */
  sessionsLost = 0;
  readonly #proxy: Pick<Pgpool, "tcp">;
  readonly #clients: Promise<void>[];
  readonly #pauseMs: number;
  #next = 1;
  #stopping = false;

  /** `proxy` is a pgpool or another program that connects clients to the primary. */
  constructor(proxy: Pick<Pgpool, "tcp">, clients: number, pauseMs = 0) {
    this.#proxy = proxy;
    this.#pauseMs = pauseMs;
    this.#clients = Array.from({ length: clients }, () => this.#run());
  }

  async #run(): Promise<void> {
    let client: RawClient | undefined;
    while (!this.#stopping) {
      try {
        client ??= await RawClient.login(
          this.#proxy.tcp,
          { user: superuser, database: "test" },
          60_000,
        );
        if (await this.#insert(client)) {
          if (this.#pauseMs > 0) await pause(this.#pauseMs);
          continue;
        }
      } catch (error) {
        this.failures.push(error instanceof Error ? error.message : String(error));
        if (client !== undefined) this.sessionsLost++;
        client?.destroy();
        client = undefined;
      }
      await pause(20); // the connection was refused; waits before the next attempt
    }
    await client?.terminate();
  }

  /** Returns false when the server has refused the statement. Throws when the session has ended. */
  async #insert(client: RawClient): Promise<boolean> {
    const id = this.#next++;
    const sql = `INSERT INTO acked VALUES (${id}) RETURNING inet_server_port()`;
    const { rows, errors, status } = await client.query(sql);
    const [error] = errors;
    if (status === undefined) throw new Error(error?.M ?? "the connection ended");
    if (error !== undefined) {
      this.failures.push(`${error.C}: ${error.M}`);
      return false;
    }
    this.acked.push({ id, at: performance.now(), port: Number(rows[0]?.[0]) });
    return true;
  }

  async untilAcked(count: number, deadlineMs = 30_000): Promise<void> {
    await eventually(
      () => this.acked.length,
      (acked) => acked >= count,
      { deadlineMs, what: `${count} acknowledged inserts` },
    );
  }

  /** Resolves to the first write on another server than that of this port. */
  async firstAckElsewhere(port: number, deadlineMs: number): Promise<Ack> {
    const find = () => this.acked.find((ack) => ack.port !== port);
    const found = await eventually(find, Boolean, {
      deadlineMs,
      what: "a write on another server",
    });
    if (found === undefined) throw new Error("unreachable: eventually returned what it refuses");
    return found;
  }

  /** The longest time without an acknowledged write since then, in milliseconds. */
  longestPauseSince(since: number): number {
    const times = [since, ...this.acked.map(({ at }) => at).filter((at) => at > since)];
    return Math.max(...times.map((at, i) => at - (times[i - 1] ?? at)));
  }

  /** The ports of the servers that have accepted writes, in order. */
  get takers(): readonly number[] {
    const ports = this.acked.toSorted((one, other) => one.at - other.at).map(({ port }) => port);
    return ports.filter((port, i) => port !== ports[i - 1]);
  }

  /** Resolves when all clients have ended. */
  async stop(): Promise<void> {
    this.#stopping = true;
    await Promise.all(this.#clients);
  }

  /** Compares the numbers on a server: which acknowledged ones are missing, and which are there twice. */
  compare(found: readonly number[]): { readonly missing: number[]; readonly twice: number } {
    const there = new Set(found);
    const missing = this.acked.map(({ id }) => id).filter((id) => !there.has(id));
    return { missing, twice: found.length - there.size };
  }
}
