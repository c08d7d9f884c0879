/** Configures each pgpool with `pgpool init --failover` of the executable under test. */
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import type { Config } from "../cluster/harness/failover_fixture.ts";
import { mustRun, type Pgpool, type Postgres, superuser } from "../cluster/harness/harness.ts";
import type { WatchdogNode } from "../cluster/harness/watchdog_cluster.ts";
import { isManaged, type Topology } from "./topologies.ts";

/** Replaces the random key, because the harness also queries the watchdogs. */
export const watchdogKey: Config = { wd_authkey: "faults" };

export const shortTimeouts: Config = {
  health_check_period: 1,
  health_check_timeout: 1,
  health_check_max_retries: 1,
  health_check_retry_delay: 1,
  connect_timeout: 1000,
  wd_etcd_lease: 4,
  wd_interval: 1,
  wd_heartbeat_keepalive: 1,
  wd_heartbeat_deadtime: 5,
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

type Deployment = {
  readonly executable: string;
  readonly topology: Topology;
  readonly servers: readonly Postgres[];
  readonly password: string;
  readonly nodes: readonly WatchdogNode[];
  /** Undefined if the watchdog elects the leader. */
  readonly etcdEndpoints: string | undefined;
  readonly overrides: Config;
};

export const connectionUrl = (hosts: readonly (Postgres | Pgpool)[], password: string): string =>
  `postgres://${superuser}:${password}@${hosts.map(({ host, port }) => `${host}:${port}`).join()}/postgres`;

export async function configurePgpools(deployment: Deployment): Promise<void> {
  const { executable, topology, servers, nodes, etcdEndpoints, overrides } = deployment;
  const clusterOptions = [
    `--pgpools=${nodes.map(({ pgpool }) => pgpool.host).join()}`,
    ...(etcdEndpoints === undefined ? [] : [`--etcd=${etcdEndpoints}`]),
  ];
  const configure = async (node: WatchdogNode) => {
    const { dir } = node.pgpool;
    // init never overwrites a file.
    for (const name of readdirSync(dir)) rmSync(join(dir, name));
    await mustRun([
      executable,
      ...["init", "--failover", "-d", dir, ...clusterOptions],
      `--synchronous=${isManaged(topology) ? topology.synchronous : "off"}`,
      ...setOptions({ ...addressesAndPaths(node), ...watchdogKey, ...overrides }),
      connectionUrl(servers, deployment.password),
    ]);
    // The clients are on another host.
    const hba = join(dir, "pool_hba.conf");
    writeFileSync(hba, `host all ${superuser} samenet trust\n${readFileSync(hba, "utf8")}`);
  };
  await Promise.all(nodes.map(configure));
}

const setOptions = (config: Config): string[] =>
  Object.entries(config).flatMap(([name, value]) => ["-c", `${name}=${value}`]);

const addressesAndPaths = ({ pgpool: { host, port, pcpPort, dir } }: WatchdogNode): Config => ({
  listen_addresses: host,
  port,
  pcp_port: pcpPort,
  unix_socket_directories: dir,
  pcp_socket_dir: dir,
  wd_ipc_socket_dir: dir,
});
