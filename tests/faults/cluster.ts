/**
 * The cluster under test, on hosts in network namespaces. Hosts 0 to 2 run etcd, hosts 0 and 1
 * also pgpool, and the others PostgreSQL.
 */
import { EtcdMembers } from "../cluster/harness/etcd.ts";
import type { Config } from "../cluster/harness/failover_fixture.ts";
import {
  ourBinary,
  type Pgpool,
  Postgres,
  type Scope,
  superuser,
  TestNetwork,
} from "../cluster/harness/harness.ts";
import { WatchdogCluster } from "../cluster/harness/watchdog_cluster.ts";
import { createFenceCommand } from "./fence.ts";
import { MAX_LAG_BYTES } from "./history.ts";
import { isManaged, type Topology } from "./topologies.ts";

export type Cluster = {
  readonly topology: Topology;
  readonly network: TestNetwork;
  readonly etcd: EtcdMembers;
  /** By node id. */
  readonly servers: readonly Postgres[];
  readonly pgpools: readonly Pgpool[];
  readonly watchdog: WatchdogCluster;
};

/** Also its application name, and the name of its slot. */
export const serverName = (node: number): string => `server${node}`;

const ETCD_HOSTS = 3;
/** Segments have 1 MB. */
export const WAL_KEEP_SEGMENTS = 4;

const serverSettings = {
  shared_buffers: "8MB",
  max_connections: 60,
  wal_log_hints: "on", // for pg_rewind
  wal_keep_size: `${WAL_KEEP_SEGMENTS}MB`,
  wal_retrieve_retry_interval: "200ms",
  wal_receiver_timeout: "5s",
  wal_sender_timeout: "5s",
};

const pgpoolConfig: Config = {
  pool_mode: "transaction",
  num_init_children: 32,
  read_consistency: "strict",
  // Otherwise reads this short would stay on the primary.
  database_redirect_preference_list: "postgres:standby",
  failover_method: "promote",
  failover_max_lag: MAX_LAG_BYTES,
  promote_at_startup: true,
  recovery_user: superuser,
  failover_on_backend_error: true,
  health_check_period: 1,
  health_check_timeout: 1,
  health_check_max_retries: 1,
  health_check_retry_delay: 1,
  connect_timeout: 1000,
  search_primary_node_timeout: 300,
  wd_store: "etcd",
  wd_etcd_lease: 4,
  enable_consensus_with_half_votes: true, // one of two pgpools must be able to fail over
  delegate_IP: "", // clients use both pgpools
};

/** The parameters that disable each safeguard, to show that the checker notices. */
export const unsafeConfigs = {
  // The loop leaves the standbys to this command, which does nothing.
  reconciliation: {
    follow_primary_command: "true",
    auto_failback: true,
    auto_failback_interval: 1,
  },
  "lag-limit": { failover_max_lag: -1 },
  fencing: { synchronous_fencing: false, fence_command: "true" },
  "strict-reads": { read_consistency: "eventual" },
} as const satisfies Record<string, Config>;

export type Safeguard = keyof typeof unsafeConfigs;

export async function createCluster(
  scope: Scope,
  topology: Topology,
  disabled: readonly Safeguard[],
): Promise<Cluster> {
  const network = await TestNetwork.create(scope, ETCD_HOSTS + topology.servers);
  const etcd = await EtcdMembers.startQuick(scope, network);
  const servers = await createServers(scope, network, topology);
  const watchdog = await WatchdogCluster.create(scope, {
    programs: [ourBinary(), ourBinary()],
    network,
    backends: servers,
    config: Object.assign(
      {
        ...pgpoolConfig,
        wd_etcd_endpoints: etcd.endpoints,
        synchronous_fencing: topology.fencing === "synchronous",
        fence_command: topology.fencing === "command" ? createFenceCommand(scope) : "",
        ...(isManaged(topology) && { synchronous_mode: topology.synchronous }),
      },
      ...servers.map(({ dataDir }, node) => ({ [`backend_data_directory${node}`]: dataDir })),
      ...disabled.map((name) => unsafeConfigs[name]),
    ),
  });
  await watchdog.start();
  const pgpools = watchdog.nodes.map(({ pgpool }) => pgpool);
  return { topology, network, etcd, servers, watchdog, pgpools };
}

async function createServers(
  scope: Scope,
  network: TestNetwork,
  topology: Topology,
): Promise<Postgres[]> {
  const hasSlots = topology.retention === "slots";
  const names = Array.from({ length: topology.servers }, (_, node) => serverName(node));
  const settings = {
    ...serverSettings,
    ...(!hasSlots && archiveSettings(scope)),
    ...(topology.synchronous === "static" && {
      synchronous_standby_names: `ANY 1 (${names.join()})`,
    }),
  };
  const primary = await Postgres.create(scope, {
    networkHost: network.host(ETCD_HOSTS),
    smallWalSegments: true,
    settings,
    hba: ["host all all samenet trust", "host replication all samenet trust"],
    databases: [],
  });
  const servers = [primary];
  for (let node = 1; node < topology.servers; node++)
    servers.push(await primary.createStandby(settings, network.host(ETCD_HOSTS + node)));
  // Created last, because the standbys would get copies of them.
  for (const [node, server] of hasSlots ? servers.entries() : []) {
    const slot = serverName(node);
    if (server !== primary)
      await primary.sql(`SELECT pg_create_physical_replication_slot('${slot}', true)`, "postgres");
    await server.sql(`ALTER SYSTEM SET primary_slot_name = ${slot}`, "postgres");
    await server.reload();
  }
  // A unique index would hide duplicated writes.
  await primary.sql("CREATE TABLE writes (id int); CREATE INDEX ON writes (id)", "postgres");
  return servers;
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
