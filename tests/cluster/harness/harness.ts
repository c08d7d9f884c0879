/**
 * Exports the harness for tests with real servers. Start with `await using scope = new Scope()` (or
 * `withCluster`), then call `Postgres.create` and `Pgpool.create`. The scope cleans up on exit.
 */
import { test } from "bun:test";
import { existsSync } from "node:fs";
import { userInfo } from "node:os";
import { join } from "node:path";
import { pamProblem } from "../../../proxy/auth/pam/library.ts";
import { browserProgram } from "./browser.ts";
import { findKubernetes } from "./kubernetes.ts";
import { findProgram, isExecutable, runCommand, Scope, scaledTimeout } from "./machine.ts";
import { canCreateNetworks } from "./netns.ts";
import { pgbouncerProgram } from "./pgbouncer.ts";
import { originalPgpool, ourBinary, Pgpool, type PgpoolOptions } from "./pgpool.ts";
import {
  findContainerPostgres,
  findPostgres,
  Postgres,
  type PostgresInstall,
  type PostgresOptions,
} from "./postgres.ts";
import { canEmulateArm64 } from "./qemu.ts";

export * from "./certificate.ts";
export * from "./leak_check.ts";
export * from "./machine.ts";
export * from "./messages.ts";
export * from "./mock_postgres.ts";
export * from "./netns.ts";
export * from "./patroni.ts";
export * from "./pgbouncer.ts";
export * from "./pgpool.ts";
export * from "./postgres.ts";
export * from "./raw_client.ts";
export * from "./raw_peer.ts";

export type ClusterOptions = {
  /** Number of streaming standbys; default 0. */
  readonly standbys?: number;
  readonly postgres?: PostgresOptions;
  /** Options for pgpool. The backends are added automatically. */
  readonly pgpool?: Omit<PgpoolOptions, "backends">;
};

export type Cluster = {
  readonly scope: Scope;
  readonly primary: Postgres;
  readonly standbys: readonly Postgres[];
  /** Indexed by node id. The primary is first. */
  readonly nodes: readonly Postgres[];
  readonly pgpool: Pgpool;
};

/** Starts a primary, its standbys and a pgpool in front of them, ready for queries. */
export async function startCluster(scope: Scope, options: ClusterOptions = {}): Promise<Cluster> {
  const primary = await Postgres.create(scope, options.postgres);
  const standbys: Postgres[] = [];
  for (let i = options.standbys ?? 0; i > 0; i--) standbys.push(await primary.createStandby());
  const nodes = [primary, ...standbys];
  const pgpool = await Pgpool.create(scope, { ...options.pgpool, backends: nodes });
  if (options.pgpool?.startLater !== true) await pgpool.untilServing();
  return { scope, primary, standbys, nodes, pgpool };
}

/** Runs `body` with a new cluster, and removes the cluster even when `body` throws. */
export async function withCluster<T>(
  options: ClusterOptions,
  body: (cluster: Cluster) => Promise<T>,
): Promise<T> {
  await using scope = new Scope();
  return await body(await startCluster(scope, options));
}

const needs = {
  postgres: async () => (await findPostgres()) !== undefined,
  "postgres (system)": async () => (await findPostgres("system")) !== undefined,
  "Debian's PostgreSQL 15": async () =>
    findProgram("pg_createcluster") !== undefined &&
    existsSync("/usr/lib/postgresql/15/bin/initdb"),
  "postgres (conda-forge)": async () => (await findPostgres("conda-forge")) !== undefined,
  "kubernetes (conda-forge)": async () => (await findKubernetes()) !== undefined,
  "dist/pgpool": async () => ourBinary() !== undefined,
  "container engine with the image of tests/cluster/postgres_image": async () =>
    (await findContainerPostgres()) !== undefined,
  "mmdebstrap (as root)": async () =>
    userInfo().uid === 0 && findProgram("mmdebstrap") !== undefined,
  pgpool2: async () => originalPgpool() !== undefined,
  "postgresql-15-pgpool2": async () => await hasExtension("pgpool_recovery"),
  "postgresql-15-postgis-3": async () => await hasExtension("postgis"),
  "postgresql-15-hypopg": async () => await hasExtension("hypopg"),
  "postgresql-15-orafce": async () => await hasExtension("orafce"),
  "postgresql-15-partman": async () => await hasExtension("pg_partman"),
  "postgresql-15-cron": async () => await hasExtension("pg_cron"),
  "postgresql-15-pgaudit": async () => await hasExtension("pgaudit"),
  "postgresql-15-set-user": async () => await hasExtension("set_user"),
  "network namespaces": async () => canCreateNetworks(),
  "prometheus-pgbouncer-exporter": async () =>
    findProgram("prometheus-pgbouncer-exporter") !== undefined,
  "patroni and etcd": async () =>
    findProgram("patroni") !== undefined && findProgram("etcd") !== undefined,
  pgbouncer: async () => pgbouncerProgram() !== undefined,
  "check-postgres": async () => findProgram("check_postgres") !== undefined,
  psql: () => runs("psql", "--version"),
  pgbench: () => runs("pgbench", "--version"),
  shellcheck: () => runs("shellcheck", "--version"),
  openssl: () => runs("openssl", "version"),
  gcc: async () => findProgram("gcc") !== undefined,
  haproxy: async () => findProgram("haproxy") !== undefined,
  slapd: async () => findProgram("slapd") !== undefined,
  etcd: async () => findProgram("etcd") !== undefined && findProgram("etcdctl") !== undefined,
  "PAM (as root)": async () => userInfo().uid === 0 && pamProblem() === undefined,
  root: async () => userInfo().uid === 0,
  prlimit: async () => findProgram("prlimit") !== undefined,
  faketime: async () => findProgram("faketime") !== undefined,
  ip: async () => findProgram("ip") !== undefined,
  chromium: async () => browserProgram() !== undefined,
  prometheus: async () => findProgram("prometheus") !== undefined,
  promtool: async () => findProgram("promtool") !== undefined,
  curl: async () => findProgram("curl") !== undefined,
  jq: async () => findProgram("jq") !== undefined,
  git: async () => findProgram("git") !== undefined,
  "dpkg-deb": async () => findProgram("dpkg-deb") !== undefined,
  "qemu-user-static and libc6-arm64-cross": async () => canEmulateArm64(),
  python3: async () => findProgram("python3") !== undefined,
  ping: async () => findProgram("ping") !== undefined,
  psycopg: async () => (await findPython("psycopg")) !== undefined,
  pgjdbc: async () =>
    findProgram("javac") !== undefined && existsSync("/usr/share/java/postgresql.jar"),
  psycopg2: async () => (await findPython("psycopg2")) !== undefined,
  sqlalchemy: async () => (await findPython("sqlalchemy, psycopg2")) !== undefined,
  asyncpg: async () => (await findPython("asyncpg")) !== undefined,
  django: async () => (await findPython("django, psycopg2")) !== undefined,
  "Spring JDBC and HikariCP": async () =>
    ["spring3-jdbc", "spring3-transaction", "HikariCP"].every((name) =>
      existsSync(`/usr/share/java/${name}.jar`),
    ),
  activerecord: () => runs("ruby", "-e require 'active_record'; require 'pg'"),
} as const satisfies Record<string, () => Promise<boolean>>;

export type Need = keyof typeof needs;

const { PGPOOL_TEST_CONDA } = process.env;
/** Programs that the environment declares unavailable in CI. The summary lists them. */
const leftOut: ReadonlySet<Need> = new Set(
  PGPOOL_TEST_CONDA === "none" ? ["postgres (conda-forge)", "kubernetes (conda-forge)"] : [],
);

/** Whether the system's PostgreSQL has the extension's files. */
async function hasExtension(name: string): Promise<boolean> {
  const install = await findPostgres("system");
  if (install === undefined) return false;
  const { stdout } = await runCommand([join(install.bin, "pg_config"), "--sharedir"]);
  return existsSync(join(stdout.trim(), "extension", `${name}.control`));
}

/** Debian's psql is a wrapper, which may be installed without the real program. */
async function runs(name: string, argument: string): Promise<boolean> {
  const program = findProgram(name);
  return program !== undefined && (await runCommand([program, argument])).code === 0;
}

const pythons = new Map<string, Promise<string | undefined>>();

/** A Python with this module. Another Python on the PATH may hide Debian's. */
export function findPython(module: string): Promise<string | undefined> {
  const found = pythons.get(module) ?? searchPython(module);
  pythons.set(module, found);
  return found;
}

async function searchPython(module: string): Promise<string | undefined> {
  for (const python of [findProgram("python3"), "/usr/bin/python3"]) {
    if (python === undefined || !isExecutable(python)) continue;
    if ((await runCommand([python, "-c", `import ${module}`])).code === 0) return python;
  }
  return undefined;
}

/** The members of `wanted` that this machine lacks. */
export async function missing(...wanted: Need[]): Promise<Need[]> {
  const found = await Promise.all(wanted.map((need) => needs[need]()));
  return wanted.filter((_, i) => found[i] === false);
}

/**
 * A `test` that needs more than Node and npm. When something is missing, each test is skipped and its title
 * has the reason. Used at the top of a file: `const psqlTest = await testNeeding("psql")`.
 */
export async function testNeeding(
  ...wanted: Need[]
): Promise<(title: string, body: () => Promise<void>, timeoutMs?: number) => void> {
  const absent = await missing(...wanted);
  if (absent.some((need) => leftOut.has(need))) return () => {};
  if (absent.length === 0)
    return (title, body, timeoutMs) => test(title, body, timeoutMs && scaledTimeout(timeoutMs));
  return (title, body) => test.skip(`${title} [not installed: ${absent.join(", ")}]`, body);
}

/** Every major version of PostgreSQL on this machine. The cluster tests run with each. */
export async function everyPostgres(): Promise<PostgresInstall[]> {
  const found = [await findPostgres("system"), await findPostgres("conda-forge")];
  return found.filter((install) => install !== undefined);
}
