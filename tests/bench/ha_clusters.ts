/** The systems that patroni.bench.ts compares: three servers with synchronous replication, and a proxy. */
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  findProgram,
  freePort,
  mustRun,
  ourBinary,
  PatroniCluster,
  Pgpool,
  Postgres,
  RawClient,
  type Scope,
  superuser,
  type Target,
} from "../cluster/harness/harness.ts";
import type { PatroniTimeouts } from "../cluster/harness/patroni.ts";

export type Timeouts = {
  /** Overrides for `pgpool init --failover`. */
  readonly pgpool: Readonly<Record<string, number>>;
  readonly patroni: PatroniTimeouts;
  readonly haproxy: { readonly checks: string; readonly checkTimeout: string };
};

type Server = Pick<Postgres, "port" | "sql" | "kill">;

export type HaCluster = {
  /** The proxy's address. */
  readonly tcp: Target;
  readonly servers: readonly Server[];
  readonly primary: Server;
  /** The roots of the process trees that would run on the primary's host. */
  readonly primaryPids: readonly number[];
  readonly switchOver: () => Promise<unknown>;
};

export const systems = {
  pgpool: createPgpoolCluster,
  "patroni-haproxy": (scope, timeouts) => createPatroniCluster(scope, timeouts, startHaproxy),
  "patroni-pgpool": (scope, timeouts) => createPatroniCluster(scope, timeouts, startPgpool),
} satisfies Record<string, (scope: Scope, timeouts: Timeouts) => Promise<HaCluster>>;

async function createPgpoolCluster(scope: Scope, timeouts: Timeouts): Promise<HaCluster> {
  const binary = ourBinary()?.path;
  if (binary === undefined) throw new Error("dist/pgpool is missing; run npm run build");
  const servers = await createServers(scope);
  const [primary] = servers;
  const { owner, dir } = scope;
  const [port, pcpPort] = [await freePort(), await freePort()];
  const overrides = { ...timeouts.pgpool, port, pcp_port: pcpPort, pcp_socket_dir: dir };
  const conf = join(dir, "conf");
  const flags = Object.entries(overrides).map(([name, value]) => `-c${name}=${value}`);
  const urls = servers.map((each) => `postgres://${superuser}@${each.host}:${each.port}/test`);
  // The servers keep their own synchronous_standby_names, so that a commit waits for one standby.
  const init = ["init", "--failover", "--synchronous=off", "-d", conf];
  await mustRun([binary, ...init, ...flags, ...urls], { owner });
  const pgpool = scope.start({
    name: "pgpool",
    argv: [binary, "-n", "-f", join(conf, "pgpool.conf"), "-F", join(conf, "pcp.conf")],
    owner,
    logPath: join(dir, "pgpool.log"),
  });
  await pgpool.untilReady(async () => pgpool.log().includes("successfully started"));
  const login = ["-h", dir, "-p", String(pcpPort), "-U", "admin", "-w"];
  const env = { PCPPASSFILE: join(conf, "pcppass") };
  return {
    tcp: { host: "127.0.0.1", port },
    servers,
    primary,
    primaryPids: [primary.pid],
    switchOver: () =>
      mustRun([binary, "pcp", "promote_node", ...login, "--switchover", "-n", "1"], { owner, env }),
  };
}

async function createServers(scope: Scope): Promise<readonly [Postgres, ...Postgres[]]> {
  // The same as under Patroni.
  const settings = { shared_buffers: "16MB", max_connections: 100, wal_log_hints: "on" };
  const hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"];
  const primary = await Postgres.create(scope, { hba, settings });
  const createStandby = (name: string) =>
    primary.createStandby({
      ...settings,
      primary_conninfo: `host=${primary.host} port=${primary.port} user=${superuser} application_name=${name}`,
    });
  const servers = [
    primary,
    await createStandby("server1"),
    await createStandby("server2"),
  ] as const;
  for (const server of servers) {
    await server.sql(
      "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (server0, server1, server2)'",
    );
    await server.reload();
  }
  await eventually(
    () => primary.sql("SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'"),
    (rows) => rows.length === 2,
    { what: "both standbys to be synchronous" },
  );
  return servers;
}

async function createPatroniCluster(
  scope: Scope,
  timeouts: Timeouts,
  startProxy: (scope: Scope, cluster: PatroniCluster, timeouts: Timeouts) => Promise<Target>,
): Promise<HaCluster> {
  const cluster = await PatroniCluster.create(scope, 3, timeouts.patroni);
  const primary = await cluster.leader();
  return {
    tcp: await startProxy(scope, cluster, timeouts),
    servers: cluster.members,
    primary,
    primaryPids: primary.pids,
    switchOver: async () => {
      const { members } = await cluster.view();
      const candidate = members.find(({ role }) => role === "sync_standby")?.name;
      await primary.request("POST", "/switchover", { leader: primary.name, candidate });
    },
  };
}

async function startPgpool(scope: Scope, cluster: PatroniCluster): Promise<Target> {
  const endpoints = cluster.members.map(({ restPort }) => `http://127.0.0.1:${restPort}`);
  const config = {
    cluster_source: "patroni",
    patroni_endpoints: endpoints.join(","),
    health_check_period: 1,
    health_check_user: superuser,
    failover_on_backend_error: true,
  };
  const pgpool = await Pgpool.create(scope, { backends: [], config });
  await pgpool.untilServing();
  return pgpool.tcp;
}

/** Uses the settings of Patroni's sample haproxy.cfg. */
async function startHaproxy(
  scope: Scope,
  cluster: PatroniCluster,
  { haproxy }: Timeouts,
): Promise<Target> {
  const program = findProgram("haproxy");
  if (program === undefined) throw new Error("haproxy is not installed");
  const port = await freePort();
  const path = join(scope.dir, `haproxy-${port}.cfg`);
  const servers = cluster.members.map(
    ({ name, port: to, restPort }) =>
      `  server ${name} 127.0.0.1:${to} maxconn 100 check port ${restPort}`,
  );
  const lines = [
    ...["global", "  maxconn 100", "defaults", "  mode tcp", "  retries 2"],
    ...[
      "  timeout client 30m",
      "  timeout connect 4s",
      "  timeout server 30m",
      `  timeout check ${haproxy.checkTimeout}`,
    ],
    ...["listen primary", `  bind 127.0.0.1:${port}`, "  option httpchk OPTIONS /primary"],
    "  http-check expect status 200",
    `  default-server ${haproxy.checks} on-marked-down shutdown-sessions`,
    ...servers,
  ];
  writeFileSync(path, `${lines.join("\n")}\n`);
  const tcp = { host: "127.0.0.1", port };
  const server = scope.start({
    name: "haproxy",
    argv: [program, "-db", "-f", path],
    logPath: `${path}.log`,
  });
  scope.defer(async () => void (await server.stop("SIGTERM"))); // SIGQUIT does not stop HAProxy
  await server.untilReady(async () => {
    await RawClient.session(tcp, { user: superuser, database: "test" }, (client) =>
      client.rows("SELECT 1"),
    );
    return true;
  });
  return tcp;
}
