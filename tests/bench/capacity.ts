/** Measures how many requests the same servers complete when their CPU is the bottleneck. */
import { resolve } from "node:path";
import { mustRun, Scope } from "../cluster/harness/machine.ts";
import { Pgbouncer } from "../cluster/harness/pgbouncer.ts";
import { Postgres } from "../cluster/harness/postgres.ts";
import { serveUrls } from "../cluster/harness/url_start.ts";
import { CAPACITY_SCHEMA, type CapacityLoad, READ_PATTERN } from "./capacity_loads.ts";
import {
  type Contender,
  describeTestbed,
  type PoolerOptions,
  requireBinary,
} from "./contenders.ts";
import { CpuLimit } from "./cpu_limit.ts";
import { appLogin, host, requirePgbouncer, settingOf } from "./deployment.ts";
import { cpuSeconds } from "./measure.ts";
import { runLogged } from "./pgbench.ts";
import { runRounds, type Schedule } from "./rounds.ts";
import { percentile, renderCapacityReport, type Sample, type WorkloadResult } from "./table.ts";
import { range } from "./workloads.ts";

export type CapacityOptions = Schedule & {
  /** Each server's fraction of one core. */
  readonly cpuShare: number;
  readonly warmUpSeconds: number;
};

/** The primary comes first. */
type Servers = readonly [Postgres, ...Postgres[]];

const PEER = "PgBouncer";
const { user, password, database } = appLogin;
const urlOf = (port: number) => `postgres://${user}:${password}@${host}:${port}/${database}`;

export async function benchCapacity(
  loads: ReadonlyMap<string, CapacityLoad>,
  { roundCount, seconds, cpuShare, warmUpSeconds }: CapacityOptions,
  options: PoolerOptions,
): Promise<WorkloadResult[]> {
  await using scope = new Scope();
  const serverCount = Math.max(...[...loads.values()].map((load) => load.serverCount));
  const limits = range(serverCount).map(() => new CpuLimit(cpuShare));
  const [primary, ...standbys] = await startServers(scope, limits);
  const results: WorkloadResult[] = [];
  for (const [name, load] of loads) {
    await using poolerScope = new Scope();
    const servers: Servers = [primary, ...standbys.slice(0, load.serverCount - 1)];
    const contenders = await startPoolers(poolerScope, servers, options);
    if (results.length === 0) {
      const server = { name: "PostgreSQL", program: primary.program("postgres") };
      console.log(await describeTestbed({ contenders: [...contenders, server] }, options));
      console.log(`* URL start, ${cpuShare} cores per server, ${roundCount} × ${seconds} s\n`);
    }
    const run = (contender: Contender, isWarmUp: boolean) => {
      // Under the limit, a slow machine would not reach a steady state during the warm-up.
      for (const limit of limits) limit.setEnabled(!isWarmUp);
      return measure(servers, contender, load, isWarmUp ? warmUpSeconds : seconds);
    };
    results.push(await runRounds(name, contenders, roundCount, run));
  }
  console.log(renderCapacityReport(results, PEER));
  return results;
}

async function startServers(scope: Scope, limits: readonly CpuLimit[]): Promise<Servers> {
  const settings = {
    shared_buffers: "128MB",
    wal_keep_size: "512MB",
    shared_preload_libraries: "pg_stat_statements",
  };
  const primary = await Postgres.create(scope, { settings });
  await primary.createRole(user, password);
  await primary.sql("CREATE EXTENSION pg_stat_statements", "postgres");
  await primary.sql(`GRANT CREATE ON SCHEMA public TO ${user}`);
  const psql = [primary.program("psql"), "-X", urlOf(primary.port)] as const;
  await mustRun([...psql, "-v", "ON_ERROR_STOP=1", "-c", CAPACITY_SCHEMA, "-c", "VACUUM ANALYZE"]);
  const servers: [Postgres, ...Postgres[]] = [primary];
  while (servers.length < limits.length) servers.push(await primary.createStandby(settings));
  for (const [at, { pid }] of servers.entries()) limits[at]?.add(pid);
  return servers;
}

/** PgBouncer uses only the primary. */
async function startPoolers(
  scope: Scope,
  servers: Servers,
  { conf, baseline, poolMode, poolSize, maxClients }: PoolerOptions,
): Promise<Contender[]> {
  const start = async (name: string, program: string): Promise<Contender> => {
    const urls = servers.map(({ port }) => urlOf(port));
    const settings = conf.map(settingOf);
    const { port, server } = await serveUrls(scope, { program, urls, settings });
    return { name, program, port, pid: server.pid };
  };
  const contenders = [await start("pgpool", requireBinary())];
  if (baseline) contenders.push(await start("baseline", resolve(baseline)));
  const program = requirePgbouncer();
  const { port, pid } = await Pgbouncer.create(scope, {
    program,
    backend: servers[0],
    poolMode,
    users: { [user]: password },
    settings: { default_pool_size: poolSize, max_client_conn: maxClients },
  });
  return [...contenders, { name: PEER, program, port, pid }];
}

async function measure(
  servers: Servers,
  { port, pid }: Contender,
  workload: CapacityLoad,
  seconds: number,
): Promise<Sample> {
  const [primary, ...standbys] = servers;
  for (const standby of standbys) await standby.catchUpWith(primary);
  for (const server of servers) await server.sql("SELECT pg_stat_statements_reset()", "postgres");
  const poolerCpu = () => (pid === undefined ? NaN : cpuSeconds(pid));
  const cpuBefore = poolerCpu();
  const command = { program: primary.program("pgbench"), url: urlOf(port), workload, seconds };
  const { rate, transactions } = await runLogged(command);
  const cpuUs = ((poolerCpu() - cpuBefore) * 1e6) / transactions.length;
  const latencies = transactions.map(({ latencyMs }) => latencyMs);
  const [primaryReads = 0, ...others] = await Promise.all(servers.map(countReads));
  const standbyReads = others.reduce((sum, reads) => sum + reads, 0);
  return {
    rate,
    cpuUs,
    medianMs: percentile(latencies, 0.5) ?? NaN,
    p99Ms: percentile(latencies, 0.99) ?? NaN,
    standbyPercent: (100 * standbyReads) / (standbyReads + primaryReads),
  };
}

async function countReads(server: Postgres): Promise<number> {
  const sql = `SELECT sum(calls) FROM pg_stat_statements WHERE query ~ '${READ_PATTERN}'`;
  return Number(await server.value(sql, "postgres"));
}
