/** Measures COPY, large results and logins, with and without TLS. */
import { writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { type ServerCertificate, serverCertificate } from "../cluster/harness/certificate.ts";
import { mustRun, Scope } from "../cluster/harness/machine.ts";
import { Pgbouncer } from "../cluster/harness/pgbouncer.ts";
import { Postgres } from "../cluster/harness/postgres.ts";
import { serveUrls } from "../cluster/harness/url_start.ts";
import {
  type Contender,
  describeTestbed,
  type PoolerOptions,
  requireBinary,
} from "./contenders.ts";
import { appLogin, host, requirePgbouncer, settingOf } from "./deployment.ts";
import { cpuSeconds } from "./measure.ts";
import { scriptArguments } from "./pgbench.ts";
import { runRounds, type Schedule } from "./rounds.ts";
import { renderReport, type Sample, type WorkloadResult } from "./table.ts";
import {
  type CopyLoad,
  copyRow,
  type PgbenchLoad,
  type Security,
  TRANSPORT_SCHEMA,
  type TransportLoad,
} from "./transport_loads.ts";
import { range } from "./workloads.ts";

type Server = { readonly postgres: Postgres; readonly certificate: ServerCertificate };

/** Runs a load for at least `seconds`, and returns the number of transactions. */
type Client = (url: string, seconds: number) => Promise<number>;

const TRUSTED_USER = "trusted";
/** A small COPY is repeated, so that psql's start and login are negligible. */
const ROWS_PER_PSQL_RUN = 20_000;
/** The JIT compiler needs this many transactions. A slower load warms up for only one run. */
const WARM_UP = { transactions: 30_000, minRate: 300 };

const { user, password, database } = appLogin;
const sslmodeOf = (security: Security) => (security === "tls" ? "require" : "disable");

/** pgpool trusts clients only if its URL has no password. */
function urlOf(port: number, security: Security): string {
  const userInfo = security === "trust" ? TRUSTED_USER : `${user}:${password}`;
  return `postgres://${userInfo}@${host}:${port}/${database}?sslmode=${sslmodeOf(security)}`;
}

export async function benchTransport(
  loads: ReadonlyMap<string, TransportLoad>,
  { roundCount, seconds }: Schedule,
  options: PoolerOptions,
): Promise<WorkloadResult[]> {
  await using scope = new Scope();
  const server = await startServer(scope);
  const { postgres } = server;
  const results: WorkloadResult[] = [];
  for (const [name, load] of loads) {
    await using loadScope = new Scope();
    const contenders = await startPoolers(loadScope, server, load.security, options);
    if (results.length === 0) {
      const direct = { name: "PostgreSQL", program: postgres.program("postgres") };
      console.log(await describeTestbed({ contenders: [...contenders, direct] }, options));
      console.log(`* URL start, ${roundCount} × ${seconds} s per load\n`);
    }
    const client =
      load.kind === "copy"
        ? psqlClient(postgres.program("psql"), loadScope.dir, load)
        : pgbenchClient(postgres.program("pgbench"), loadScope.dir, load);
    const sample = (contender: Contender, isWarmUp: boolean) => {
      const run = () => client(urlOf(contender.port, load.security), seconds);
      return measure(postgres, contender, isWarmUp ? () => warmUp(run, seconds) : run);
    };
    results.push(await runRounds(name, contenders, roundCount, sample));
  }
  console.log(renderReport(results, "pgpool", ["PgBouncer", "baseline"]));
  return results;
}

async function startServer(scope: Scope): Promise<Server> {
  const certificate = await serverCertificate(scope);
  const postgres = await Postgres.create(scope, {
    settings: {
      ssl: "on",
      ssl_cert_file: certificate.cert,
      ssl_key_file: certificate.key,
      shared_buffers: "512MB",
    },
    hba: [`host all ${user} ${host}/32 scram-sha-256`, `host all all ${host}/32 trust`],
  });
  for (const role of [user, TRUSTED_USER]) await postgres.createRole(role, password);
  await postgres.sql(`${TRANSPORT_SCHEMA} GRANT ALL ON narrow, wide, sink TO PUBLIC`);
  await postgres.sql("VACUUM ANALYZE");
  return { postgres, certificate };
}

async function startPoolers(
  scope: Scope,
  { postgres, certificate: { cert, key } }: Server,
  security: Security,
  { conf, baseline, poolMode, poolSize, maxClients }: PoolerOptions,
): Promise<Contender[]> {
  const start = async (name: string, program: string): Promise<Contender> => {
    const urls = [urlOf(postgres.port, security)];
    const tls = security === "tls" ? ["ssl=on", `ssl_cert=${cert}`, `ssl_key=${key}`] : [];
    const settings = [...tls, ...conf.map(settingOf)];
    const { port, server } = await serveUrls(scope, { program, urls, settings });
    return { name, program, port, pid: server.pid };
  };
  const contenders = [await start("pgpool", requireBinary())];
  if (baseline) contenders.push(await start("baseline", resolve(baseline)));
  const program = requirePgbouncer();
  const { port, pid } = await Pgbouncer.create(scope, {
    program,
    backend: postgres,
    poolMode,
    auth: security === "trust" ? "trust" : "scram-sha-256",
    users: { [user]: password, [TRUSTED_USER]: "" },
    settings: {
      default_pool_size: poolSize,
      max_client_conn: maxClients,
      server_tls_sslmode: sslmodeOf(security),
      client_tls_sslmode: sslmodeOf(security),
      client_tls_cert_file: cert,
      client_tls_key_file: key,
    },
  });
  return [...contenders, { name: "PgBouncer", program, port, pid }];
}

function psqlClient(psql: string, dir: string, { direction, rowCount }: CopyLoad): Client {
  const copiesPerRun = Math.ceil(ROWS_PER_PSQL_RUN / rowCount);
  // The server parses the rows but stores none, so that every run finds the same table.
  const copy =
    direction === "in"
      ? `COPY sink FROM STDIN WHERE false;\n${range(rowCount).map(copyRow).join("")}\\.\n`
      : `COPY (SELECT * FROM narrow LIMIT ${rowCount}) TO STDOUT;\n`;
  const script = join(dir, "copy.sql");
  writeFileSync(script, copy.repeat(copiesPerRun));
  return async (url, seconds) => {
    const deadline = performance.now() + seconds * 1000;
    let copies = 0;
    for (; performance.now() < deadline; copies += copiesPerRun)
      await mustRun([psql, "-Xq", "-v", "ON_ERROR_STOP=1", "-o", "/dev/null", "-f", script, url]);
    return copies;
  };
}

function pgbenchClient(pgbench: string, dir: string, load: PgbenchLoad): Client {
  // A thread per client, because a login blocks its thread.
  const args = [`-c${load.clients}`, `-j${load.clients}`, ...scriptArguments(dir, load)];
  if (load.reconnects) args.push("--connect");
  return async (url, seconds) => {
    const deadlineMs = (seconds + 60) * 1000;
    const output = await mustRun([pgbench, ...args, `-T${seconds}`, url], { deadlineMs });
    return Number(/processed: (\d+)/.exec(output)?.[1]);
  };
}

async function warmUp(run: () => Promise<number>, seconds: number): Promise<number> {
  for (let total = 0; ;) {
    const transactions = await run();
    total += transactions;
    if (total >= WARM_UP.transactions || transactions < WARM_UP.minRate * seconds) return total;
  }
}

async function measure(
  postgres: Postgres,
  { pid }: Contender,
  run: () => Promise<number>,
): Promise<Sample> {
  const read = () => ({
    pooler: pid === undefined ? NaN : cpuSeconds(pid),
    server: cpuSeconds(postgres.pid),
    atMs: performance.now(),
  });
  const before = read();
  const transactions = await run();
  const after = read();
  if (!(transactions > 0)) throw new Error("the client completed no transactions");
  return {
    rate: (transactions * 1000) / (after.atMs - before.atMs),
    cpuUs: ((after.pooler - before.pooler) * 1e6) / transactions,
    primaryCpuUs: ((after.server - before.server) * 1e6) / transactions,
  };
}
