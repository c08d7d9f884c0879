/**
 * Starts one primary, two standbys and a pgpool whose settings a test changes by reload. The port
 * in a server's response shows where a statement has run.
 */
import { expect } from "bun:test";
import {
  type ConfigValue,
  type ErrorFields,
  eventually,
  Pgpool,
  Postgres,
  type RawClient,
  type Scope,
} from "./harness.ts";

export type Settings = Readonly<Record<string, ConfigValue>>;

/** A query of `t` that returns the port of its server. */
export const readT = "SELECT inet_server_port() FROM t";

export class LoadBalanceFixture {
  readonly nodes: readonly [Postgres, Postgres, Postgres];
  readonly pgpool: Pgpool;
  #reloads = 0;

  private constructor(nodes: readonly [Postgres, Postgres, Postgres], pgpool: Pgpool) {
    this.nodes = nodes;
    this.pgpool = pgpool;
  }

  static async create(scope: Scope, objects: readonly string[]): Promise<LoadBalanceFixture> {
    const primary = await Postgres.create(scope, { databases: ["test", "other"] });
    for (const sql of objects) await primary.sql(sql);
    // The standby reports its progress often enough to measure delays in time.
    const first = await primary.createStandby({ wal_receiver_status_interval: 1 });
    const second = await primary.createStandby({ wal_receiver_status_interval: 1 });
    const nodes = [primary, first, second] as const;
    const pgpool = await Pgpool.create(scope, { backends: nodes, config: base });
    await pgpool.untilServing();
    const fixture = new LoadBalanceFixture(nodes, pgpool);
    await fixture.caughtUp();
    return fixture;
  }

  /** Starts another pgpool before the same servers, for settings that a reload cannot change. */
  async another(scope: Scope, settings: Settings): Promise<Pgpool> {
    const config = { ...base, ...settings };
    const pgpool = await Pgpool.create(scope, { backends: this.nodes, config });
    await pgpool.untilServing();
    return pgpool;
  }

  /** Applies exactly these settings. Resolves when they are in use. */
  async reload(settings: Settings = {}): Promise<void> {
    // The value is not a whole number of minutes, as it would then be shown in minutes.
    const mark = `${60 * (1000 + ++this.#reloads) + 1}`;
    this.pgpool.reload({ ...settings, client_idle_limit: mark });
    await eventually(
      () => this.pgpool.sql("PGPOOL SHOW client_idle_limit"),
      ([row]) => Object.values(row ?? {})[0] === `${mark}s`,
      { what: "the reload" },
    );
  }

  /** Waits until both standbys have replayed everything. */
  async caughtUp(): Promise<void> {
    const [primary, ...standbys] = this.nodes;
    for (const standby of standbys) await standby.catchUpWith(primary);
  }

  client(login: Partial<Login> = {}, pgpool = this.pgpool): Promise<RawClient> {
    return pgpool.loginAllNodes(loginOf(login));
  }

  /** Runs `body` in one session. */
  async session<T>(
    body: (client: RawClient) => Promise<T>,
    login: Partial<Login> = {},
    pgpool = this.pgpool,
  ): Promise<T> {
    return (await this.client(login, pgpool)).during(body);
  }

  /** The node that has answered, by the port in the first column of the last row. */
  async where(client: RawClient, sql = readT): Promise<number | ErrorFields["C"]> {
    const { rows, errors } = await client.query(sql);
    if (errors[0] !== undefined) return errors[0].C;
    const port = rows.at(-1)?.[0];
    const node = this.nodes.findIndex((each) => String(each.port) === port);
    if (node < 0) throw new Error(`no node answered ${sql}, but ${port}`);
    return node;
  }

  /** Counts the reads of `count` new sessions by node. */
  async spread(count: number, login: Partial<Login> = {}, pgpool = this.pgpool): Promise<number[]> {
    const counts = this.nodes.map(() => 0);
    for (let i = 0; i < count; i++) {
      const node = await this.session((client) => this.where(client), login, pgpool);
      counts[Number(node)] = (counts[Number(node)] ?? 0) + 1;
    }
    return counts;
  }

  async delayOf(node: number): Promise<string> {
    const rows = await this.pgpool.show("pool_nodes");
    const { replication_delay = "" } = rows[node] ?? {};
    return replication_delay;
  }
}

export type Login = { readonly user: string; readonly database: string; readonly app: string };

function loginOf({ user = "postgres", database = "test", app = "" }: Partial<Login>) {
  return { user, database, ...(app === "" ? {} : { parameters: { application_name: app } }) };
}

/** The default weights: all reads go to node 1. */
const base: Settings = {
  backend_weight0: 0,
  backend_weight1: 1,
  backend_weight2: 0,
  backend_application_name1: "server1",
  backend_application_name2: "server2",
  num_init_children: 16,
  sr_check_period: 1,
};

/** Each count is within five standard deviations of its share: fails once in a million runs. */
export function expectShares(counts: readonly number[], shares: readonly number[]): void {
  const total = counts.reduce((sum, count) => sum + count, 0);
  const whole = shares.reduce((sum, share) => sum + share, 0);
  for (const [node, count] of counts.entries()) {
    const share = (shares[node] ?? 0) / whole;
    const deviation = Math.sqrt(total * share * (1 - share));
    expect(Math.abs(count - total * share)).toBeLessThanOrEqual(5 * deviation);
  }
}
