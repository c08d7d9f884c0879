/**
 * Runs the same statements through pgpool and directly as the same user, and compares the responses
 * to detect wrong cache hits.
 */
import { expect } from "bun:test";
import {
  type BoundValue,
  bind,
  describePortal,
  execute,
  type Login,
  type Pgpool,
  type Postgres,
  RawClient,
  sync,
} from "../harness/harness.ts";

export type Received = {
  readonly rows: readonly (readonly (string | null)[])[];
  readonly columns: readonly string[];
  readonly tags: readonly string[];
  readonly codes: readonly (string | undefined)[];
  readonly status: string | undefined;
};

export class SessionPair {
  readonly proxied: RawClient;
  readonly direct: RawClient;

  private constructor(proxied: RawClient, direct: RawClient) {
    this.proxied = proxied;
    this.direct = direct;
  }

  static async login(
    pgpool: Pgpool,
    server: Postgres,
    login: Partial<Login> = {},
  ): Promise<SessionPair> {
    const whole = { user: "postgres", database: "test", ...login };
    const proxied = await RawClient.login(pgpool.tcp, whole, 30_000);
    const direct = await RawClient.login(server, whole, 30_000);
    return new SessionPair(proxied, direct);
  }

  disconnect(): void {
    this.proxied.destroy();
    this.direct.destroy();
  }

  /** Sends this to both. It must have the same effect on both. */
  async both(sql: string): Promise<void> {
    await this.expectSame(sql);
  }

  /** Returns the answer, which must be the same from both. */
  async expectSame(sql: string): Promise<Received> {
    const received = await tell(this.proxied, sql);
    expect({ sql, ...received }).toEqual({ sql, ...(await tell(this.direct, sql)) });
    return received;
  }

  /** The same for messages of the extended protocol that end with Sync. Compares message by message. */
  async expectSameFrames(...frames: readonly Uint8Array[]): Promise<string> {
    const tellFrames = async (client: RawClient) => {
      client.send(...frames);
      const received = await client.until("Z");
      return received.map(({ type, body }) => `${type} ${body.toString("latin1")}`);
    };
    const received = await tellFrames(this.proxied);
    expect(received).toEqual(await tellFrames(this.direct));
    return received.map((each) => each.charAt(0)).join("");
  }

  /** Repeats the statement until the answer comes from the cache, or a limit is reached. */
  async expectSameThrice(sql: string): Promise<Received> {
    await this.expectSame(sql);
    await this.expectSame(sql);
    return await this.expectSame(sql);
  }
}

/**
 * The messages with which drivers run a statement. `formats` are those of the result's columns; 1 is
 * binary.
 */
export const run = (
  name: string,
  values: readonly BoundValue[] = [],
  formats: readonly number[] = [],
): Buffer[] => [bind(name, values, { formats }), describePortal(), execute(), sync];

async function tell(client: RawClient, sql: string): Promise<Received> {
  const { rows, columns, tags, errors, status } = await client.query(sql);
  return { rows, columns, tags, codes: errors.map(({ C }) => C), status };
}

/** A number in the single row of a SHOW command. */
export async function shown(pgpool: Pgpool, name: string, column: string): Promise<number> {
  const [row = {}] = await pgpool.show(name);
  return Number(row[column]);
}

/** The number of cache hits so far. */
export const hitsOf = (pgpool: Pgpool): Promise<number> =>
  shown(pgpool, "pool_cache", "num_cache_hits");

/** Returns the number of cache hits during `body`, and its result. */
export async function countHits(pgpool: Pgpool, body: () => Promise<unknown>): Promise<number> {
  const before = await hitsOf(pgpool);
  await body();
  return (await hitsOf(pgpool)) - before;
}
