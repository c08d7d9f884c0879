/**
 * The cluster on which drivers are compared: a primary, and a standby that has always applied what
 * was committed (synchronous, remote_apply). So the responses do not depend on the node of a
 * SELECT, and must be the same through pgpool as from the primary.
 */
import {
  defaultChecks,
  eventually,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  type PostgresInstall,
  type Scope,
  superuser,
} from "../cluster/harness/harness.ts";

export type Topology = {
  readonly primary: Postgres;
  readonly standby: Postgres;
  /** The primary itself, whose answers the others must give too. */
  readonly direct: Route;
  /**
   * Three pgpools. The first sends reads to the primary where it can, the second to the standby, as the
   * weights say. The third shares its connections.
   */
  readonly proxied: readonly (Route & { readonly pgpool: Pgpool })[];
};

export type Route = { readonly name: string; readonly port: number };

/** The environment for libpq programs and drivers, which differs only in the port. */
export function routeEnv(route: Route): Record<string, string> {
  return {
    PGHOST: "127.0.0.1",
    PGPORT: String(route.port),
    PGUSER: superuser,
    PGPASSWORD: "unused",
    PGDATABASE: "test",
    PGCONNECT_TIMEOUT: "60",
    PGSSLMODE: "disable",
  };
}

const sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

/** The number of sessions in `pg_sleep` on both servers. */
export async function sleeping({ primary, standby }: Topology): Promise<number> {
  const counts = await Promise.all([primary, standby].map((server) => server.value(sleepers)));
  return counts.reduce((sum, count) => sum + Number(count), 0);
}

export async function untilAsleep(topology: Topology): Promise<void> {
  await eventually(
    () => sleeping(topology),
    (count) => count > 0,
    { what: "a backend to sleep" },
  );
}

export async function startServers(
  scope: Scope,
  install?: PostgresInstall,
): Promise<Pick<Topology, "primary" | "standby">> {
  const primary = await Postgres.create(scope, { install });
  return { primary, standby: await primary.createSynchronousStandby() };
}

export async function startTopology(scope: Scope, install?: PostgresInstall): Promise<Topology> {
  const { primary, standby } = await startServers(scope, install);
  const proxied = [
    await startRoute(scope, "reading from the primary", [primary, standby], [1, 0]),
    await startRoute(scope, "reading from the standby", [primary, standby], [0, 1]),
    await startRoute(scope, "sharing connections", [primary, standby], [0, 1], {
      pool_mode: "transaction",
      default_pool_size: 3,
    }),
  ];
  return { primary, standby, direct: { name: "direct", port: primary.port }, proxied };
}

export async function startRoute(
  scope: Scope,
  name: string,
  nodes: readonly Postgres[],
  weights: readonly number[],
  config: NonNullable<PgpoolOptions["config"]> = {},
): Promise<Topology["proxied"][number]> {
  const pgpool = await Pgpool.create(scope, {
    backends: nodes.map(({ host, port }, i) => ({ host, port, weight: weights[i] ?? 0 })),
    config: { ...defaultChecks, num_init_children: 16, ...config },
  });
  await pgpool.untilServing();
  await eventually(
    () => pgpool.show("pool_nodes"),
    (rows) =>
      rows.map(({ role, status }) => `${role} ${status}`).join() === "primary up,standby up",
    { deadlineMs: 30_000, what: "both nodes to be up" },
  );
  return { name, port: pgpool.port, pgpool };
}
