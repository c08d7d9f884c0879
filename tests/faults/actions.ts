/** The steps from which faults are composed. */
import { join } from "node:path";
import {
  eventually,
  type Pgpool,
  type Postgres,
  pause,
  processTree,
  runCommand,
} from "../cluster/harness/harness.ts";
import type { Rng } from "../random.ts";
import { type Cluster, serverName, WAL_KEEP_SEGMENTS } from "./cluster.ts";
import { startUnlessFenced } from "./fence.ts";
import { poll } from "./inspection.ts";
import type { Log } from "./repair.ts";
import { hasFencing, isManaged, type Topology } from "./topologies.ts";
import type { Workload } from "./workload.ts";

/** The roles are those before the fault. */
export type FaultContext = {
  readonly cluster: Cluster;
  readonly workload: Workload;
  readonly rng: Rng;
  readonly log: Log;
  readonly primary: Postgres;
  readonly leader: Pgpool;
  readonly standbys: readonly Postgres[];
  /** Chosen at random. */
  readonly standby: Postgres;
  /** The same as `standby` if there is only one. */
  readonly otherStandby: Postgres;
  /** Chosen at random; it may be the leader. */
  readonly pgpool: Pgpool;
};

/**
 * Each fault begins with a healthy cluster, ends in a state in which writes must resume, and leaves
 * the remaining damage for `repair`.
 */
export type Fault = {
  /** The default is every topology. */
  readonly requires?: (topology: Topology) => boolean;
  /** Only such a fault may lose writes, and only under asynchronous replication. */
  readonly failsPrimary?: true;
  readonly inject: (context: FaultContext) => Promise<void>;
};

export function pick<T>(items: readonly T[], rng: Rng): T {
  const item = items[rng(items.length)];
  if (item === undefined) throw new Error("cannot pick from an empty list");
  return item;
}

type Hosts = readonly { readonly host: string }[];

const addresses = (hosts: Hosts) => hosts.map(({ host }) => host);

export const partition = ({ cluster }: FaultContext, one: Hosts, other: Hosts): Promise<void> =>
  cluster.network.partition(addresses(one), addresses(other));

/** Partitions the group from all other hosts. Clients still reach both sides. */
export function isolate({ cluster: { network } }: FaultContext, group: Hosts): Promise<void> {
  const inside = addresses(group);
  const all = network.hosts.map(({ address }) => address);
  return network.partition(
    inside,
    all.filter((address) => !inside.includes(address)),
  );
}

/** Ends before, while or after health checks and the etcd lease time out. */
export const pauseAroundTimeouts = ({ cluster, rng }: FaultContext): Promise<void> =>
  pause(1000 + rng(cluster.detectionMs + 1000));

/** Gives pgpool the time for a change that would be unsafe. */
export const pauseBeyondTimeouts = ({ cluster, rng }: FaultContext): Promise<void> =>
  pause(1.5 * cluster.detectionMs + rng(4000));

/** Stops the process and its children with SIGSTOP. The kernel still accepts their connections. */
export async function whilePaused(
  { pid }: Pgpool | Postgres,
  body: () => Promise<void>,
): Promise<void> {
  const signalTree = (signal: NodeJS.Signals) => {
    process.kill(pid, signal); // first, so that it forks no more children
    for (const child of processTree(pid).slice(1)) {
      try {
        process.kill(child, signal);
      } catch {
        // It has exited.
      }
    }
  };
  signalTree("SIGSTOP");
  try {
    await body();
  } finally {
    signalTree("SIGCONT");
  }
}

export const untilReplaced = ({ cluster, workload, primary }: FaultContext): Promise<void> =>
  workload.untilWritable(serverName(cluster.servers.indexOf(primary)));

/** Waits for any of them, but not for a commit, which may need a standby. */
export const untilPromoted = (...servers: readonly Postgres[]): Promise<void> =>
  poll(async () => {
    const inRecovery = await Promise.all(servers.map((server) => server.isInRecovery()));
    if (inRecovery.every(Boolean)) throw new Error("still in recovery");
  }, "a promotion");

/** Without fencing an unreachable primary must not be replaced, so the partition has to end. */
export async function untilReplacedOrReachable(context: FaultContext): Promise<void> {
  if (hasFencing(context.cluster.topology)) return await untilReplaced(context);
  await pauseBeyondTimeouts(context);
  await context.cluster.network.unfilter();
}

export async function killPrimary(context: FaultContext): Promise<void> {
  await context.primary.kill();
  await untilReplaced(context);
}

/** The downtime varies, so that the start races with the failover. */
export async function restart(server: Postgres, rng: Rng): Promise<void> {
  await server.stop(pick(["fast", "immediate"] as const, rng));
  await pause(rng(2000));
  await startUnlessFenced(server);
}

/** Waits until the cluster has adapted to the loss of `absent`, and can tolerate another one. */
export async function untilExcluded(
  { cluster, workload, primary }: FaultContext,
  absent: Postgres,
): Promise<void> {
  const node = cluster.servers.indexOf(absent);
  await poll(
    async () => {
      for (const pgpool of cluster.pgpools) {
        const { status } = (await pgpool.show("pool_nodes", "postgres"))[node] ?? {};
        if (status !== "down") throw new Error(`its status is ${status}`);
      }
      if (!isManaged(cluster.topology)) return;
      const names = await primary.value("SHOW synchronous_standby_names", "postgres");
      if (names?.includes(serverName(node)))
        throw new Error(`the synchronous standbys are ${names}`);
    },
    `${serverName(node)} to be excluded`,
  );
  await workload.untilWritable();
}

/** Exceeds the lag limit and `wal_keep_size`, so that only a slot or the archive has the older WAL. */
export async function recycleWal(primary: Postgres): Promise<void> {
  await primary.sql(
    `SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()
     FROM generate_series(1, ${WAL_KEEP_SEGMENTS + 2})`,
    "postgres",
  );
  await poll(async () => {
    const file = await primary.value(
      "SELECT name FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
      "postgres",
    );
    if (file !== null) throw new Error(`found ${file}`);
  }, "the WAL to be archived");
  await primary.sql("CHECKPOINT", "postgres");
}

export function requestSwitchover({ cluster, pgpool, standby }: FaultContext) {
  const { program, dir, pcpPort } = pgpool;
  return runCommand(
    [
      program.path,
      ...["pcp", "promote_node", "-h", dir, "-p", String(pcpPort), "-U", "admin"],
      ...["--switchover", "-n", String(cluster.servers.indexOf(standby))],
    ],
    { env: { PCPPASSFILE: join(dir, "pcppass") } },
  );
}

export async function switchOver(context: FaultContext): Promise<void> {
  const { code, stderr } = await requestSwitchover(context);
  if (code !== 0) throw new Error(`the switchover failed: ${stderr}`);
  await untilReplaced(context);
}

export async function killLeaderAfter(
  { leader, rng }: FaultContext,
  message: RegExp,
): Promise<void> {
  const start = leader.log().length;
  await eventually(() => message.test(leader.log().slice(start)), Boolean, {
    what: `${message} in the leader's log`,
    maxIntervalMs: 20,
  });
  // Log-uniform, because the steps differ widely in duration.
  await pause(2 ** rng(9));
  await leader.kill();
}
