/**
 * The cluster under test, on hosts in network namespaces. Hosts 0 to 2 run pgpool and etcd, and the
 * others PostgreSQL. The last one is for the servers of another cluster.
 */
import { EtcdMembers } from "../cluster/harness/etcd.ts";
import {
  type Pgpool,
  Postgres,
  type Scope,
  superuser,
  TestNetwork,
} from "../cluster/harness/harness.ts";
import { WatchdogCluster } from "../cluster/harness/watchdog_cluster.ts";
import {
  configurePgpools,
  type Safeguard,
  shortTimeouts,
  unsafeConfigs,
  watchdogKey,
} from "./configuration.ts";
import { createFenceCommand } from "./fence.ts";
import { hasSlots, type Topology } from "./topologies.ts";

export type ClusterOptions = {
  readonly executable: string;
  readonly hasShortTimeouts: boolean;
  readonly disabled: readonly Safeguard[];
};

type ServerSettings = Readonly<Record<string, string | number>>;

export type Cluster = {
  readonly scope: Scope;
  readonly topology: Topology;
  readonly network: TestNetwork;
  readonly etcd: EtcdMembers | undefined;
  /** By node id. */
  readonly servers: readonly Postgres[];
  readonly serverSettings: ServerSettings;
  readonly pgpools: readonly Pgpool[];
  readonly watchdog: WatchdogCluster;
  /** The longest time that health checks need to detect an unresponsive server. */
  readonly detectionMs: number;
  /** The superuser's, for TCP connections to the servers. */
  password: string;
};

/** Also its application name, and the name of its slot. */
export const serverName = (node: number): string => `server${node}`;

const PGPOOL_HOSTS = 3;
const FIRST_PASSWORD = "secret";
/** SCRAM would make the periodic logins of a few clusters saturate a small machine. */
const hba = ["host all all samenet md5", "host replication all samenet md5"];
/** A unique index would hide duplicated writes. */
const schemaSql = `CREATE TABLE writes (id int); CREATE INDEX ON writes (id); CREATE TABLE report ();
  CREATE FUNCTION delay() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(0.02)'`;
/** Segments have 1 MB. */
export const WAL_KEEP_SEGMENTS = 4;

const commonSettings = {
  shared_buffers: "8MB",
  max_connections: 60,
  wal_log_hints: "on", // for pg_rewind
  wal_keep_size: `${WAL_KEEP_SEGMENTS}MB`,
  wal_retrieve_retry_interval: "200ms",
  wal_receiver_timeout: "5s",
  wal_sender_timeout: "5s",
  max_standby_streaming_delay: -1, // a query blocks replay until it ends
};

export async function createCluster(
  scope: Scope,
  topology: Topology,
  { executable, hasShortTimeouts, disabled }: ClusterOptions,
): Promise<Cluster> {
  const network = await TestNetwork.create(scope, PGPOOL_HOSTS + topology.servers + 1);
  const etcd =
    topology.election === "watchdog" ? undefined : await EtcdMembers.startQuick(scope, network);
  const serverSettings = settingsFor(scope, topology);
  const servers = await createServers(scope, network, topology, serverSettings);
  const watchdog = await WatchdogCluster.create(scope, {
    programs: Array(etcd === undefined ? 3 : 2).fill({ kind: "ours", path: executable }),
    network,
    backends: servers,
    config: watchdogKey,
  });
  await configurePgpools({
    executable,
    topology,
    servers,
    password: FIRST_PASSWORD,
    nodes: watchdog.nodes,
    etcdEndpoints: etcd?.endpoints,
    overrides: Object.assign(
      {},
      topology.fencing === "command" && { fence_command: createFenceCommand(scope) },
      ...servers.map(({ dataDir }, node) => ({ [`backend_data_directory${node}`]: dataDir })),
      hasShortTimeouts && shortTimeouts,
      ...disabled.map((name) => unsafeConfigs[name]),
    ),
  });
  await watchdog.start();
  const pgpools = watchdog.nodes.map(({ pgpool }) => pgpool);
  const detectionMs = await readDetectionMs(watchdog.pgpool(0));
  return {
    scope,
    topology,
    network,
    etcd,
    servers,
    serverSettings,
    watchdog,
    pgpools,
    detectionMs,
    password: FIRST_PASSWORD,
  };
}

async function readDetectionMs(pgpool: Pgpool): Promise<number> {
  await pgpool.untilServing("postgres");
  const rows = await pgpool.show("pool_status", "postgres");
  const values = new Map(rows.map(({ item, value }) => [item, value]));
  const setting = (name: string) => Number(values.get(`health_check_${name}`) ?? 0);
  const retry = setting("retry_delay") + setting("timeout");
  const byCount = setting("timeout") + setting("max_retries") * retry;
  // SHOW pool_status omits this parameter.
  const [row] = await pgpool.sql("PGPOOL SHOW health_check_retry_timeout", "postgres");
  const limit = Number.parseInt(Object.values(row ?? {})[0] ?? "0", 10);
  const byTime = limit > 0 ? limit + retry : Infinity;
  return 1000 * (setting("period") + Math.min(byCount, byTime));
}

function settingsFor(scope: Scope, topology: Topology): ServerSettings {
  const names = Array.from({ length: topology.servers }, (_, node) => serverName(node));
  return {
    ...commonSettings,
    ...(!hasSlots(topology) && archiveSettings(scope)),
    ...(topology.synchronous === "static" && {
      synchronous_standby_names: `ANY 1 (${names.join()})`,
    }),
  };
}

async function createServers(
  scope: Scope,
  network: TestNetwork,
  topology: Topology,
  settings: ServerSettings,
): Promise<Postgres[]> {
  const hosts = network.hosts.slice(PGPOOL_HOSTS, PGPOOL_HOSTS + topology.servers);
  const servers = await startServers(scope, hosts, settings, FIRST_PASSWORD);
  const [primary] = servers;
  // Created last, because the standbys would get copies of them.
  for (const [node, server] of hasSlots(topology) ? servers.entries() : []) {
    const slot = serverName(node);
    if (server !== primary)
      await primary.sql(`SELECT pg_create_physical_replication_slot('${slot}', true)`, "postgres");
    await server.sql(`ALTER SYSTEM SET primary_slot_name = ${slot}`, "postgres");
    await server.reload();
  }
  await primary.sql(schemaSql, "postgres");
  return servers;
}

/** A primary and a standby with the same schema and password, and more WAL than `primary`. */
export async function createForeignServers(
  scope: Scope,
  { network, topology, password }: Cluster,
  primary: Postgres,
): Promise<readonly Postgres[]> {
  const host = network.host(PGPOOL_HOSTS + topology.servers);
  const servers = await startServers(scope, [host, host], commonSettings, password);
  const lsn = await primary.value("SELECT pg_current_wal_lsn()", "postgres");
  await servers[0].sql(schemaSql, "postgres");
  await servers[0].sql(
    `SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()
     FROM generate_series(1, ('${lsn}' - pg_current_wal_lsn())::bigint / 1048576 + 3)`,
    "postgres",
  );
  return servers;
}

/** The primary is on the first host. */
async function startServers(
  scope: Scope,
  hosts: TestNetwork["hosts"],
  settings: ServerSettings,
  password: string,
): Promise<[Postgres, ...Postgres[]]> {
  const [networkHost, ...others] = hosts;
  const options = { smallWalSegments: true, settings, hba, databases: [] };
  const primary = await Postgres.create(scope, { ...options, ...(networkHost && { networkHost }) });
  await setPassword(primary, password, "local");
  const servers: [Postgres, ...Postgres[]] = [primary];
  for (const host of others) {
    const upstream = `host=${primary.host} port=${primary.port} user=${superuser} password=${password}`;
    const primary_conninfo = `${upstream} application_name=${serverName(servers.length)}`;
    servers.push(await primary.createStandby({ ...settings, primary_conninfo }, host));
  }
  return servers;
}

export async function setPassword(
  primary: Postgres,
  password: string,
  commit = "on",
): Promise<void> {
  await primary.sql(
    `SET password_encryption = md5; SET synchronous_commit = '${commit}';
     ALTER ROLE ${superuser} PASSWORD '${password}'`,
    "postgres",
  );
}

function archiveSettings(scope: Scope) {
  const file = `${scope.makeDir("archive")}/%f`;
  return {
    archive_mode: "on",
    // A killed server must not leave a partial file.
    archive_command: `test -f ${file} || { cp %p ${file}.$$ && mv ${file}.$$ ${file}; }`,
    restore_command: `test -f ${file} && cp ${file} %p`,
  };
}
