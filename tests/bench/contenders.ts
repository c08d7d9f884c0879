/** Starts one PostgreSQL server, configured by `pgpool setup`, and the poolers to compare. */
import { appendFileSync, readFileSync, writeFileSync } from "node:fs";
import { availableParallelism, cpus, release, totalmem, type } from "node:os";
import { join, resolve } from "node:path";
import {
  findProgram,
  freePort,
  freePorts,
  mustRun,
  runCommand,
  type Scope,
} from "../cluster/harness/machine.ts";
import { Pgbouncer, pgbouncerProgram } from "../cluster/harness/pgbouncer.ts";
import { originalPgpool, ourBinary, Pgpool } from "../cluster/harness/pgpool.ts";
import { findPostgres } from "../cluster/harness/postgres.ts";
import { rows, setup, workDir } from "../cluster/harness/setup_fixture.ts";
import { APP_USER, createSchema, type SchemaName } from "./schemas.ts";
import { createFunction, SCALE } from "./workloads.ts";

export type Contender = {
  readonly name: string;
  readonly program: string;
  readonly port: number;
  /** Root of the pooler's process tree; absent for the direct connection. */
  readonly pid?: number;
};

export type PoolerOptions = {
  readonly poolMode: "transaction" | "session";
  readonly poolSize: number;
  readonly maxClients: number;
  /** Additional lines of pgpool.conf, for pgpool and the baseline. */
  readonly conf: readonly string[];
  /** Another pgpool executable. */
  readonly baseline?: string | undefined;
};

export type Testbed = {
  readonly contenders: readonly Contender[];
  readonly serverPid: number;
  /** Returns pgbench's output, and throws if a client aborts. */
  readonly pgbench: (port: number, args: readonly string[], seconds?: number) => Promise<string>;
};

export const DIRECT = "direct";

const host = "127.0.0.1";

export function requireBinary(): string {
  const binary = ourBinary()?.path;
  if (binary === undefined) throw new Error("dist/pgpool is missing: run npm run build first");
  return binary;
}

export function findPgbouncer(): string | undefined {
  const { PGBOUNCER } = process.env;
  return PGBOUNCER ? (findProgram(PGBOUNCER) ?? resolve(PGBOUNCER)) : pgbouncerProgram();
}

export async function startTestbed(
  scope: Scope,
  options: PoolerOptions,
  schemas: ReadonlySet<SchemaName> = new Set(),
): Promise<Testbed> {
  const binary = requireBinary();
  const install = await findPostgres();
  if (install === undefined) throw new Error("PostgreSQL is not installed");
  const dir = workDir(scope);
  const port = await freePort();
  const created = await setup(
    dir,
    ["-m", "s", "-n", "1", "-p", `${await freePorts(2)}`, "-pg", `${port}`],
    install,
  );
  if (created.code !== 0) throw new Error(`pgpool setup failed: ${created.stderr}`);
  const direct = { name: DIRECT, program: join(install.bin, "postgres"), port };
  // Each of four poolers keeps its connections to every database. The rest is for direct clients.
  const maxConnections = 4 * options.poolSize * (schemas.size + 1) + options.poolSize + 120;
  const serverPid = await startPostgres(scope, dir, direct, maxConnections);

  const pgbench: Testbed["pgbench"] = (port, args, seconds = 0) =>
    mustRun([join(install.bin, "pgbench"), ...args], {
      env: { PGHOST: host, PGPORT: `${port}`, PGUSER: scope.owner.name, PGDATABASE: "test" },
      deadlineMs: (seconds + 60) * 1000,
    });
  await pgbench(port, ["-i", "-s", `${SCALE}`]);
  await rows(scope, port, createFunction);
  await rows(scope, port, `CREATE ROLE ${APP_USER} LOGIN`);
  for (const schema of schemas) {
    await rows(scope, port, `CREATE DATABASE ${schema} TEMPLATE test`);
    const url = `postgres://${scope.owner.name}@${host}:${port}/${schema}`;
    await mustRun([join(install.bin, "psql"), "-Xc", createSchema(schema), url]);
  }

  const { baseline } = options;
  const contenders = [
    await startPgpool(scope, dir, "pgpool", binary, options),
    baseline ? await startPgpool(scope, dir, "baseline", resolve(baseline), options) : undefined,
    await startPgbouncer(scope, port, options),
    await startPgpool2(scope, port, options),
    direct,
  ].filter((contender) => contender !== undefined);
  return { contenders, serverPid, pgbench };
}

const acceptsQueries = async (scope: Scope, port: number) =>
  (await rows(scope, port, "SELECT 1")).length === 1;

async function startPostgres(
  scope: Scope,
  dir: string,
  { program, port }: Contender,
  maxConnections: number,
): Promise<number> {
  const dataDir = join(dir, "data0");
  const settings = [
    `listen_addresses = 'localhost'`,
    "log_statement = none",
    "synchronous_commit = off",
    "shared_buffers = 256MB",
    `max_connections = ${maxConnections}`,
  ];
  appendFileSync(join(dataDir, "postgresql.auto.conf"), `${settings.join("\n")}\n`);
  const server = scope.start({
    name: "PostgreSQL",
    argv: [program, "-D", dataDir],
    owner: scope.owner,
    logPath: join(dir, "postgres.log"),
  });
  await server.untilReady(() => acceptsQueries(scope, port));
  return server.pid;
}

async function startPgpool(
  scope: Scope,
  dir: string,
  name: string,
  program: string,
  options: PoolerOptions,
): Promise<Contender> {
  const etc = (file: string) => join(dir, "etc", file);
  const runDir = scope.makeDir(name);
  const port = await freePorts(2);
  const lines = [
    readFileSync(etc("pgpool.conf"), "utf8"),
    `listen_addresses = '${host}'`,
    `port = ${port}`,
    `pcp_port = ${port + 1}`,
    `work_dir = '${runDir}'`,
    `pid_file_name = '${runDir}/pgpool.pid'`,
    "log_statement = off",
    "log_per_node_statement = off",
    "notice_per_node_statement = off",
    `pool_mode = ${options.poolMode}`,
    ...(options.poolMode === "transaction"
      ? [`default_pool_size = ${options.poolSize}`, `max_client_conn = ${options.maxClients}`]
      : [`num_init_children = ${options.poolSize}`]),
    ...options.conf,
  ];
  const config = etc(`bench_${name}.conf`);
  writeFileSync(config, `${lines.join("\n")}\n`);
  const server = scope.start({
    name,
    argv: [program, "-D", "-n", "-f", config, "-F", etc("pcp.conf"), "-a", etc("pool_hba.conf")],
    logPath: join(runDir, "pgpool.log"),
  });
  await server.untilReady(() => acceptsQueries(scope, port));
  return { name, program, port, pid: server.pid };
}

async function startPgbouncer(
  scope: Scope,
  backendPort: number,
  options: PoolerOptions,
): Promise<Contender | undefined> {
  const program = findPgbouncer();
  if (program === undefined) return undefined;
  const { port, pid } = await Pgbouncer.create(scope, {
    program,
    backend: { host, port: backendPort },
    poolMode: options.poolMode,
    users: { [scope.owner.name]: "", [APP_USER]: "" },
    settings: { default_pool_size: options.poolSize, max_client_conn: options.maxClients },
  });
  return { name: "PgBouncer", program, port, pid };
}

/** Pgpool-II has only session pooling. */
async function startPgpool2(
  scope: Scope,
  backendPort: number,
  options: PoolerOptions,
): Promise<Contender | undefined> {
  const program = originalPgpool();
  if (program === undefined || options.poolMode !== "session") return undefined;
  const { port, pid } = await Pgpool.create(scope, {
    program,
    backends: [{ host, port: backendPort }],
    config: { num_init_children: options.poolSize, max_pool: 1, sr_check_user: scope.owner.name },
  });
  return { name: "Pgpool-II", program: program.path, port, pid };
}

/** The machine, the versions and the configuration, as a Markdown list. */
export async function describeTestbed(
  { contenders }: { readonly contenders: readonly Pick<Contender, "name" | "program">[] },
  options: PoolerOptions,
): Promise<string> {
  const memory = `${Math.round(totalmem() / 2 ** 30)} GB`;
  const lines = [
    `Machine: ${cpus()[0]?.model}, ${availableParallelism()} CPUs, ${memory}, ${type()} ${release()}`,
  ];
  for (const { name, program } of contenders) {
    const { stdout, stderr } = await runCommand([program, "--version"]);
    lines.push(`${name}: ${(stdout + stderr).split("\n")[0]}`);
  }
  lines.push(
    [`${options.poolMode} pooling`, `pool size ${options.poolSize}`, ...options.conf].join(", "),
  );
  return lines.map((line) => `* ${line}`).join("\n");
}
