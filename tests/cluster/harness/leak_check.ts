/**
 * Checks that a fault leaks nothing. One client stays connected during the fault. Afterwards the slots, the
 * pool and the server connections must be as before, and pgpool must still serve clients.
 */
import { eventually } from "./machine.ts";
import type { MockPostgres } from "./mock_postgres.ts";
import type { Pgpool, ShowRow } from "./pgpool.ts";
import { Postgres, superuser } from "./postgres.ts";
import { gatherResult, type Login, RawClient } from "./raw_client.ts";
import { cString, frame } from "./raw_peer.ts";

/** The role of pgpool's own checks, so that their connections can be told apart. */
export const monitor = "monitor";

type Account = {
  /** The slots that are in use. */
  readonly busySlots: number;
  /** The server connections of sessions, by SHOW pool_pools. */
  readonly leased: number;
  /** The connections on the server that SHOW pool_pools does not list. */
  readonly unknown: number;
};

export class LeakCheck {
  readonly #pgpool: Pgpool;
  readonly #server: Postgres | MockPostgres;
  readonly #bystander: RawClient;
  readonly #login: Login;
  readonly #before: Account;

  private constructor(
    pgpool: Pgpool,
    server: Postgres | MockPostgres,
    own: { readonly bystander: RawClient; readonly login: Login; readonly before: Account },
  ) {
    this.#pgpool = pgpool;
    this.#server = server;
    this.#bystander = own.bystander;
    this.#login = own.login;
    this.#before = own.before;
  }

  /** Connects the client that stays, and records the state. */
  static async open(
    pgpool: Pgpool,
    server: Postgres | MockPostgres,
    login: Login = { user: superuser, database: "test" },
  ): Promise<LeakCheck> {
    // With a short time limit for logins a busy machine may need several attempts.
    const bystander = await eventually(() => RawClient.login(pgpool.tcp, login, 30_000));
    const account = () => takeAccount(bystander, server);
    // The slot of an earlier client becomes free soon after its socket has closed.
    const before = await eventually(
      account,
      ({ busySlots, leased }) => busySlots === 1 && leased >= 1,
    );
    return new LeakCheck(pgpool, server, { bystander, login, before });
  }

  get bystander(): RawClient {
    return this.#bystander;
  }

  /** Fails unless the state is as before, and both the old and a new client are served. */
  async expectNoLeaks(): Promise<void> {
    const now = () => takeAccount(this.#bystander, this.#server);
    const same = (account: Account) =>
      account.busySlots === this.#before.busySlots &&
      account.leased === this.#before.leased &&
      account.unknown === 0;
    await eventually(now, same, {
      what: `slots and connections to be as before: ${JSON.stringify(this.#before)}`,
    });
    const newcomer = await eventually(() => RawClient.login(this.#pgpool.tcp, this.#login));
    await newcomer.rows("SELECT 1");
    await newcomer.terminate();
  }

  async close(): Promise<void> {
    if (this.#bystander.ended) return;
    await this.#bystander.terminate();
  }
}

async function takeAccount(
  bystander: RawClient,
  server: Postgres | MockPostgres,
): Promise<Account> {
  const processes = await show(bystander, "pool_processes");
  const pools = await show(bystander, "pool_pools");
  const known = new Set(pools.map(({ pool_backendpid }) => pool_backendpid));
  const present = await serverPids(server);
  return {
    busySlots: processes.filter(({ status }) => status !== "Wait for connection").length,
    leased: pools.filter(({ pool_connected }) => pool_connected === "1").length,
    unknown: present.filter((pid) => !known.has(pid)).length,
  };
}

/** The last non-empty result: Pgpool-II 4.3 sends a row description twice for some of these. */
async function show(client: RawClient, name: string): Promise<ShowRow[]> {
  client.send(frame("Q", cString(`SHOW ${name}`)));
  const { columns, rows } = gatherResult(await client.until("Z"));
  return rows.map((row) => Object.fromEntries(columns.map((column, i) => [column, row[i] ?? ""])));
}

async function serverPids(server: Postgres | MockPostgres): Promise<string[]> {
  if (!(server instanceof Postgres)) return server.open.map((session) => session.pid);
  const rows = await server.sql(
    `SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend'
       AND application_name <> 'harness' AND usename <> '${monitor}'`,
    "postgres",
  );
  return rows.map((row) => Object.values(row)[0] ?? "");
}
