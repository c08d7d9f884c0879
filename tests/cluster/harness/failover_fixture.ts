/**
 * Helpers for the tests of the control plane: servers that pgpool may detach, scripts that record their
 * calls, PCP commands, and clients that count acknowledged writes.
 */
import { expect } from "bun:test";
import { appendFileSync, chmodSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  mustRun,
  type Pgpool,
  type PgpoolOptions,
  Pgpool as PgpoolProgram,
  Postgres,
  type PostgresOptions,
  pause,
  pcpAdmin,
  RawClient,
  Scope,
  superuser,
  type Target,
  tail,
} from "./harness.ts";

export type Config = NonNullable<PgpoolOptions["config"]>;

/** Checks the health each second, and allows to detach this many servers. */
export function healthCheckConfig(servers: number): Config {
  const perServer = Array.from({ length: servers }, (_, id) => ({
    [`backend_flag${id}`]: "ALLOW_TO_FAILOVER",
    [`backend_application_name${id}`]: `server${id}`,
  }));
  return Object.assign(
    {
      health_check_period: 1,
      health_check_user: superuser,
      // A killed server refuses connections at once. A test with a server that hangs sets its own limit.
      health_check_timeout: 30,
      failover_on_backend_error: true,
      sr_check_period: 1,
      search_primary_node_timeout: 20,
    },
    ...perServer,
  );
}

/** A standby connects to another primary by TCP. */
const trustingAll = [
  "local all all trust",
  "host all all 127.0.0.1/32 trust",
  "host replication all 127.0.0.1/32 trust",
];

export type TestCluster = {
  readonly nodes: readonly Postgres[];
  readonly pgpool: Pgpool;
  readonly scope: Scope;
};

export async function withTestCluster(
  standbys: number,
  config: Config,
  body: (testCluster: TestCluster) => Promise<void>,
  options: PostgresOptions = {},
): Promise<void> {
  await using scope = new Scope();
  const primary = await Postgres.create(scope, { hba: trustingAll, ...options });
  const nodes = [primary];
  for (let i = 0; i < standbys; i++) nodes.push(await primary.createStandby());
  await withPgpool(scope, nodes, config, body);
}

/** Runs `body` with a pgpool in front of these servers, which may be detached. */
export async function withPgpool(
  scope: Scope,
  nodes: readonly Postgres[],
  config: Config,
  body: (testCluster: TestCluster) => Promise<void>,
): Promise<void> {
  const pgpool = await PgpoolProgram.create(scope, {
    backends: nodes,
    config: { ...healthCheckConfig(nodes.length), ...config },
    pcpUsers: [pcpAdmin],
  });
  await pgpool.untilServing();
  await withDiagnostics([pgpool, ...nodes], () => body({ nodes, pgpool, scope }));
}

/** Runs `body`, and reports the ends of these logs when it fails. */
export async function withDiagnostics<T>(
  logs: readonly { log(): string }[],
  body: () => Promise<T>,
): Promise<T> {
  try {
    return await body();
  } catch (error) {
    const ends = logs.map((each) => tail(each.log(), 60)).join("\n----\n");
    throw new Error(`${error}\nthe logs end so:\n${ends}`, { cause: error });
  }
}

/** The status of each node, such as `up up down`. */
export async function statuses(pgpool: Pgpool): Promise<string> {
  const rows = await pgpool.show("pool_nodes");
  return rows.map(({ status }) => (status === "waiting" ? "up" : status)).join(" ");
}

export const untilStatuses = (pgpool: Pgpool, wanted: string, deadlineMs = 20_000) =>
  eventually(
    () => statuses(pgpool),
    (found) => found === wanted,
    { deadlineMs, what: `the nodes to be ${wanted}` },
  );

/** Makes a script that records its arguments in `<dir>/<name>.calls` and runs `body`. */
export function script(scope: Scope, name: string, body = ""): { path: string; calls(): string } {
  const path = join(scope.dir, name);
  const notes = `${path}.calls`;
  writeFileSync(path, `#!/bin/sh\necho "$*" >> '${notes}'\n${body}\n`);
  chmodSync(path, 0o755);
  return { path, calls: () => (existsSync(notes) ? readFileSync(notes, "utf8") : "") };
}

/** Runs `pgpool pcp COMMAND -n NODE …` as the administrator. */
export const pcp = (to: Pgpool, command: string, node: string, ...options: readonly string[]) =>
  to.pcp([command, "-n", node, ...options]);

/** Clients that insert each number once, and record the acknowledged ones. */
export class Load {
  readonly acked: number[] = [];
  /** The errors after which clients have connected again. */
  readonly failures: string[] = [];
  readonly #ackedAt: number[] = [];
  readonly #target: Target;
  readonly #user: string;
  readonly #clients: Promise<void>[];
  #next = 1;
  #stopping = false;

  /** `tcp` is the address of pgpool. The table `acked` is in the database `test`. */
  constructor({ tcp }: { readonly tcp: Target }, clients: number, user = superuser) {
    this.#target = tcp;
    this.#user = user;
    this.#clients = Array.from({ length: clients }, () => this.#run());
  }

  async #run(): Promise<void> {
    while (!this.#stopping) {
      let client: RawClient | undefined;
      try {
        const login = { user: this.#user, database: "test" };
        client = await RawClient.login(this.#target, login, 60_000);
        while (!this.#stopping) {
          const id = this.#next++;
          await client.rows(`INSERT INTO acked VALUES (${id})`);
          this.acked.push(id);
          this.#ackedAt.push(performance.now());
        }
        await client.terminate();
      } catch (error) {
        this.failures.push(error instanceof Error ? error.message : String(error));
        // The write was refused, or the connection was lost. The next attempt uses a new number.
        await pause(20);
      } finally {
        client?.destroy();
      }
    }
  }

  async untilAcked(count: number): Promise<void> {
    await eventually(
      () => this.acked.length,
      (acked) => acked >= count,
      { deadlineMs: 30_000, what: `${count} acknowledged inserts` },
    );
  }

  async firstAckAfter(at: number, deadlineMs: number): Promise<number> {
    const found = await eventually(
      () => this.#ackedAt.find((ackedAt) => ackedAt > at + 50),
      (ackedAt) => ackedAt !== undefined,
      { deadlineMs, what: "an acknowledged insert after the kill" },
    );
    return found ?? 0;
  }

  async stop(): Promise<void> {
    this.#stopping = true;
    await Promise.all(this.#clients);
  }
}

/** Checks that each acknowledged row exists once. */
export async function expectAllAcked(load: Load, at: Postgres | undefined): Promise<void> {
  const rows = (await at?.sql("SELECT id FROM acked")) ?? [];
  const found = rows.map(({ id }) => Number(id));
  const there = new Set(found);
  expect(there.size).toBe(found.length);
  expect(load.acked.filter((id) => !there.has(id))).toEqual([]);
}

/** Starts a former primary as a standby of `source`, with pg_rewind. */
export async function rejoin(
  server: Postgres,
  source: Postgres,
  name: string,
  scope: Scope,
): Promise<void> {
  const place = `host=${source.host} port=${source.port} user=${superuser}`;
  await source.sql("CHECKPOINT"); // pg_rewind uses the timeline of the last checkpoint
  const rewind = [server.program("pg_rewind"), "-D", server.dataDir] as const;
  await mustRun([...rewind, "--source-server", `${place} dbname=postgres`], { owner: scope.owner });
  // pg_rewind has also copied the configuration files.
  server.configure({});
  const line = `primary_conninfo = '${place} application_name=${name}'\n`;
  appendFileSync(join(server.dataDir, "postgresql.auto.conf"), line);
  const signal = join(server.dataDir, "standby.signal");
  writeFileSync(signal, "");
  scope.chownToOwner(signal);
  await server.start();
}

/** The node that is the primary for `pgpool`. */
export async function primaryOf(pgpool: Pgpool): Promise<number | undefined> {
  const rows = await pgpool.show("pool_nodes");
  const id = rows.findIndex(({ role, status }) => role === "primary" && status !== "down");
  return id < 0 ? undefined : id;
}

/** Makes each standby a synchronous one of every possible primary. */
export async function makeSynchronous(nodes: readonly Postgres[]): Promise<void> {
  const names = nodes.map((_, id) => `server${id}`).join(", ");
  for (const node of nodes) {
    await node.sql(`ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (${names})'`);
    await node.reload();
  }
  await eventually(
    () => nodes[0]?.sql("SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'"),
    (rows) => rows?.length === nodes.length - 1,
    { what: "every standby to be synchronous" },
  );
}
