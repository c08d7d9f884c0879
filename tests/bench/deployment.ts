/** Starts a primary, a standby and the poolers, with TLS and SCRAM on every connection. */
import { resolve } from "node:path";
import { type ServerCertificate, serverCertificate } from "../cluster/harness/certificate.ts";
import { mustRun, type Scope } from "../cluster/harness/machine.ts";
import { Pgbouncer } from "../cluster/harness/pgbouncer.ts";
import { Postgres } from "../cluster/harness/postgres.ts";
import { serveUrls } from "../cluster/harness/url_start.ts";
import { type Contender, findPgbouncer, type PoolerOptions, requireBinary } from "./contenders.ts";
import { startDelayProxy } from "./delay_proxy.ts";
import { type DeployedWorkload, SCALE } from "./workloads.ts";

export type Deployment = {
  readonly primary: Postgres;
  readonly standby: Postgres;
  readonly certificate: ServerCertificate;
};

export const NO_STANDBY = "pgpool, no standby";

export const host = "127.0.0.1";
const user = "app";
const password = "secret";
export const appLogin = { user, password, database: "test" };

type Pooler = Required<Omit<Contender, "name">>;

export async function startDeployment(scope: Scope): Promise<Deployment> {
  const { primary, settings, certificate } = await startPrimary(scope);
  return { primary, standby: await primary.createStandby(settings), certificate };
}

export async function startPrimary(scope: Scope, overrides: Readonly<Record<string, number>> = {}) {
  const certificate = await serverCertificate(scope);
  const settings = {
    ssl: "on",
    ssl_cert_file: certificate.cert,
    ssl_key_file: certificate.key,
    shared_buffers: "256MB",
    wal_keep_size: "512MB",
    hot_standby_feedback: "on",
    shared_preload_libraries: "pg_stat_statements",
    ...overrides,
  };
  const hba = [`hostssl all all ${host}/32 scram-sha-256`];
  const primary = await Postgres.create(scope, { settings, hba });
  await primary.createRole(user, password);
  await primary.sql("CREATE EXTENSION pg_stat_statements", "postgres");
  await mustRun([primary.program("pgbench"), "-i", `-s${SCALE}`, urlOf(primary.port)]);
  return { primary, settings, certificate };
}

export const urlOf = (port: number) =>
  `postgres://${user}:${password}@${host}:${port}/test?sslmode=require`;

/** PgBouncer uses only the primary. */
export async function startPoolers(
  scope: Scope,
  { primary, standby, certificate }: Deployment,
  { hasStandby, roundTripMs }: DeployedWorkload,
  options: PoolerOptions,
): Promise<Contender[]> {
  const portOf = async ({ port }: Postgres) =>
    roundTripMs === undefined ? port : await startDelayProxy(scope, port, roundTripMs);
  const primaryPort = await portOf(primary);
  const ports = hasStandby ? [primaryPort, await portOf(standby)] : [primaryPort];
  const contenders: Contender[] = [];
  const addPgpool = async (name: string, program: string, nodes: number[], ...extra: string[]) => {
    const conf = [...options.conf, ...extra];
    contenders.push({ name, ...(await startPgpool(scope, program, nodes, certificate, conf)) });
  };
  const binary = requireBinary();
  await addPgpool("pgpool", binary, ports);
  if (hasStandby) {
    await addPgpool("pgpool, primary weight 0", binary, ports, "backend_weight0=0");
    await addPgpool(NO_STANDBY, binary, [primaryPort]);
  }
  if (options.baseline) await addPgpool("baseline", resolve(options.baseline), ports);
  const peer = await startPgbouncer(scope, requirePgbouncer(), primaryPort, certificate, options);
  return [...contenders, { name: "PgBouncer", ...peer }];
}

export async function startPgpool(
  scope: Scope,
  program: string,
  backendPorts: readonly number[],
  certificate: ServerCertificate,
  conf: readonly string[],
): Promise<Pooler> {
  const settings = [
    "ssl=on",
    `ssl_cert=${certificate.cert}`,
    `ssl_key=${certificate.key}`,
    ...conf.map(settingOf),
  ];
  const { port, server } = await serveUrls(scope, {
    program,
    urls: backendPorts.map(urlOf),
    settings,
  });
  return { program, port, pid: server.pid };
}

/** Converts a line of pgpool.conf to an argument of `-c`. */
export const settingOf = (line: string): string => line.replace(/\s*=\s*('?)(.*)\1$/, "=$2");

export function requirePgbouncer(): string {
  const program = findPgbouncer();
  if (program === undefined) throw new Error("PgBouncer is missing: install it or set PGBOUNCER");
  return program;
}

export async function startPgbouncer(
  scope: Scope,
  program: string,
  backendPort: number,
  certificate: ServerCertificate,
  { poolMode, poolSize, maxClients }: PoolerOptions,
): Promise<Pooler> {
  const { port, pid } = await Pgbouncer.create(scope, {
    program,
    backend: { host, port: backendPort },
    poolMode,
    auth: "scram-sha-256",
    users: { [user]: password },
    settings: {
      default_pool_size: poolSize,
      max_client_conn: maxClients,
      listen_backlog: maxClients,
      server_tls_sslmode: "require",
      client_tls_sslmode: "require",
      client_tls_cert_file: certificate.cert,
      client_tls_key_file: certificate.key,
    },
  });
  return { program, port, pid };
}
