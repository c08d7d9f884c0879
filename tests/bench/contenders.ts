/**
 * The programs in a bench: PostgreSQL itself, pgpool on each kind of socket, a relay that reads
 * nothing (and beside query caches gives all requests the same response), PgBouncer in session
 * mode, and Pgpool-II. A second PgBouncer shows by how much two equal programs differ.
 */
import { join } from "node:path";
import {
  eventually,
  freePort,
  originalPgpool,
  ourBinary,
  Pgbouncer,
  Pgpool,
  type PgpoolOptions,
  type Postgres,
  type Program,
  pgbouncerProgram,
  RawClient,
  type Scope,
  type ServerCertificate,
  serverCertificate,
} from "../cluster/harness/harness.ts";

export const contenderNames = [
  "direct",
  "ours",
  "ours by Bun",
  "ours with a standby",
  "relay",
  "relay with a standby",
  "PgBouncer",
  "PgBouncer again",
  "Pgpool-II",
] as const;
export type ContenderName = (typeof contenderNames)[number];

export type Contender = {
  readonly name: ContenderName;
  readonly port: number;
  /** Root of the proxy's process tree; undefined for PostgreSQL itself. */
  readonly pid: number | undefined;
};

export type Setting = {
  readonly tls: boolean;
  readonly auth: "trust" | "scram-sha-256";
  /** The number of simultaneous clients that each proxy must accept. */
  readonly clients: number;
  /** Turns on the query cache of the programs that have one. */
  readonly cache?: true;
  /** Clients share this many connections (`pool_mode = transaction`) on the programs that can do so. */
  readonly shared?: number;
  /** The relay sends each write to both servers. */
  readonly replicates?: true;
};

/** The role and password of all benches. The setting decides whether the password is needed. */
export const benchRole = { trust: "bench", "scram-sha-256": "bench_scram", password: "bench" };

/** The programs that this machine can run. */
export function installed(): ContenderName[] {
  const present: Record<ContenderName, boolean> = {
    direct: true,
    ours: ourBinary() !== undefined,
    "ours by Bun": ourBinary() !== undefined,
    "ours with a standby": ourBinary() !== undefined,
    relay: process.platform === "linux",
    "relay with a standby": process.platform === "linux",
    PgBouncer: pgbouncerProgram() !== undefined,
    "PgBouncer again": pgbouncerProgram() !== undefined,
    "Pgpool-II": originalPgpool() !== undefined,
  };
  return contenderNames.filter((name) => present[name]);
}

export type Servers = { readonly backend: Postgres; readonly standby: Postgres | undefined };

export async function startContender(
  scope: Scope,
  { backend, standby }: Servers,
  name: ContenderName,
  setting: Setting,
): Promise<Contender> {
  switch (name) {
    case "direct":
      return { name, port: backend.port, pid: undefined };
    case "ours":
    case "ours by Bun":
      return startPgpool(scope, [backend], name, ourBinary(), setting);
    case "ours with a standby":
      return startPgpool(scope, both(backend, standby), name, ourBinary(), setting);
    case "Pgpool-II":
      if (setting.shared) throw new Error("its clients do not share connections");
      return startPgpool(scope, [backend], name, originalPgpool(), setting);
    case "relay":
      return startRelay(scope, [backend], name, setting);
    case "relay with a standby":
      return startRelay(scope, both(backend, standby), name, setting);
    case "PgBouncer":
    case "PgBouncer again": {
      const { port, pid } = await startBouncer(scope, backend, setting);
      return { name, port, pid };
    }
  }
}

function both(backend: Postgres, standby: Postgres | undefined): readonly Postgres[] {
  if (standby === undefined) throw new Error("there is no standby");
  return [backend, standby];
}

export async function startRelay(
  scope: Scope,
  servers: readonly Postgres[],
  name: ContenderName,
  setting: Setting,
): Promise<Contender> {
  if (setting.tls || setting.auth !== "trust") {
    throw new Error("it passes bytes on, and that is all");
  }
  const port = await freePort();
  const program = join(import.meta.dir, "relay.ts");
  const relay = scope.start({
    name,
    argv: [
      process.execPath,
      program,
      `--port=${port}`,
      ...servers.map((server) => `--server=${server.port}`),
      ...(setting.cache ? ["--repeat"] : []),
      ...(setting.replicates ? ["--replicate"] : []),
      ...(setting.shared ? [`--share=${setting.shared}`] : []),
    ],
    logPath: join(scope.makeDir("relay"), "relay.log"),
  });
  await eventually(async () => {
    const client = await RawClient.connect({ host: "127.0.0.1", port });
    client.destroy();
    return true;
  }, Boolean);
  return { name, port, pid: relay.pid };
}

async function startPgpool(
  scope: Scope,
  backends: readonly Postgres[],
  name: ContenderName,
  program: Program | undefined,
  setting: Setting,
): Promise<Contender> {
  const scram = setting.auth === "scram-sha-256";
  const options: PgpoolOptions = {
    program,
    backends,
    config: {
      load_balance_mode: true,
      num_init_children: setting.clients,
      max_pool: 1,
      sr_check_period: 10,
      ...(name === "ours by Bun" ? { transport: "bun" } : {}),
      ...(setting.tls ? tlsConfig(await serverCertificate(scope)) : {}),
      ...(setting.cache ? cacheConfig(scope) : {}),
      ...(setting.shared ? sharedConfig(setting.shared, setting.clients) : {}),
    },
    ...(scram
      ? {
          hba: ["host all all 127.0.0.1/32 scram-sha-256"],
          passwd: [`${benchRole["scram-sha-256"]}:TEXT${benchRole.password}`],
        }
      : {}),
  };
  const pgpool = await Pgpool.create(scope, options);
  return { name, port: pgpool.port, pid: pgpool.pid };
}

/** The size limit of a stored result: a megabyte. */
const cacheConfig = (scope: Scope) => ({
  memory_cache_enabled: true,
  memqcache_cache_block_size: 4 * 2 ** 20,
  memqcache_maxcache: 2 * 2 ** 20,
  memqcache_oiddir: scope.makeDir("oiddir"),
});

const sharedConfig = (connections: number, clients: number) => ({
  num_init_children: connections,
  pool_mode: "transaction",
  default_pool_size: connections,
  max_client_conn: clients,
});

const tlsConfig = (files: ServerCertificate) => ({
  ssl: true,
  ssl_key: files.key,
  ssl_cert: files.cert,
});

async function startBouncer(scope: Scope, backend: Postgres, setting: Setting): Promise<Pgbouncer> {
  const users = {
    [benchRole.trust]: "",
    [benchRole["scram-sha-256"]]: benchRole.password,
  };
  const files = setting.tls ? await serverCertificate(scope) : undefined;
  const sharing = setting.shared && {
    pool_mode: "transaction",
    default_pool_size: setting.shared,
    max_client_conn: setting.clients,
  };
  return Pgbouncer.create(scope, {
    backend,
    auth: setting.auth,
    users,
    settings: {
      ...sharing,
      ...(files && {
        client_tls_sslmode: "require",
        client_tls_key_file: files.key,
        client_tls_cert_file: files.cert,
      }),
    },
  });
}
