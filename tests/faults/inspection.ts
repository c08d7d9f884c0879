/** Reads the state of the servers directly, without pgpool. */
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { parseSynchronousRecord } from "../../core/failover/synchronous/synchronous_record.ts";
import { replicaSchema } from "../../watchdog/protocol/record.ts";
import { eventually, type Postgres } from "../cluster/harness/harness.ts";
import { type Cluster, serverName } from "./cluster.ts";
import type { Snapshot } from "./history.ts";
import { hasSlots, isManaged, isSynchronous } from "./topologies.ts";

/** `eventually` triples this. */
export const RECOVERY_DEADLINE_MS = 20_000;

/** Repeats `attempt` until it does not throw. The interval is long because each attempt logs in. */
export const poll = <T>(attempt: () => Promise<T>, what: string): Promise<T> =>
  eventually(attempt, () => true, { what, deadlineMs: RECOVERY_DEADLINE_MS, maxIntervalMs: 500 });

/** Throws unless these standbys stream from the primary, in the way that the topology specifies. */
export async function requireStandbys(
  cluster: Cluster,
  primary: Postgres,
  standbys: readonly Postgres[],
): Promise<void> {
  const { servers, topology } = cluster;
  const nameOf = (server: Postgres) => serverName(servers.indexOf(server));
  const rows = await primary.sql(
    `SELECT application_name, sync_state, slot_name
     FROM pg_stat_replication LEFT JOIN pg_replication_slots ON active_pid = pid
     WHERE state = 'streaming'`,
    "postgres",
  );
  for (const standby of standbys) {
    const name = nameOf(standby);
    const row = rows.find(({ application_name }) => application_name === name);
    if (row === undefined) throw new Error(`${name} does not stream from the primary`);
    const { sync_state: state, slot_name: slot } = row;
    if (isSynchronous(topology) && state === "async") throw new Error(`${name} is asynchronous`);
    if (hasSlots(topology) && slot === null) throw new Error(`${name} has no slot`);
  }
  if (!isManaged(topology)) return;
  // Only a recorded standby can be promoted.
  const text = await readRecord(cluster);
  const record = parseSynchronousRecord(text);
  if (
    record?.primary !== nameOf(primary) ||
    !standbys.every((each) => record.standbys.includes(nameOf(each)))
  )
    throw new Error(`the record of synchronous standbys is ${text}`);
}

async function readRecord({ etcd, pgpools }: Cluster): Promise<string> {
  if (etcd !== undefined) {
    // init derives the prefix from the system identifier.
    const keys = (await etcd.ctl("get", "--prefix", "--keys-only", "/pgpool/")).stdout.split("\n");
    const key = keys.find((each) => each.endsWith("/synchronous"));
    return key === undefined ? "" : (await etcd.ctl("get", "--print-value-only", key)).stdout;
  }
  const replicas = pgpools
    .map(({ dir }) => join(dir, "pgpool_synchronous_replica"))
    .filter((path) => existsSync(path))
    .map((path) => replicaSchema.parse(JSON.parse(readFileSync(path, "utf8"))));
  return replicas.toSorted((a, b) => a.accepted - b.accepted).at(-1)?.text ?? "";
}

export function untilNotRecorded(cluster: Cluster, standby: Postgres): Promise<void> {
  const name = serverName(cluster.servers.indexOf(standby));
  return poll(async () => {
    const text = await readRecord(cluster);
    if (parseSynchronousRecord(text)?.standbys.includes(name) !== false) throw new Error(text);
  }, `${name} to leave the record`);
}

export const untilNoUnusedSlots = ({ servers }: Cluster): Promise<void> =>
  poll(async () => {
    for (const [node, server] of servers.entries()) {
      const slot = await server.value(
        "SELECT slot_name FROM pg_replication_slots WHERE NOT active",
        "postgres",
      );
      if (slot !== null) throw new Error(`slot "${slot}" on ${serverName(node)} retains WAL`);
    }
  }, "unused slots to be dropped");

export async function takeSnapshot(
  cluster: Cluster,
  primary: Postgres,
  servers = cluster.servers,
): Promise<Snapshot> {
  const [{ lsn, file } = {}] = await primary.sql(
    "SELECT lsn, pg_walfile_name(lsn) AS file FROM pg_current_wal_flush_lsn() AS lsn",
    "postgres",
  );
  const isCurrent = `SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '${lsn}'`;
  const tables = servers.map(async (server) => {
    const name = serverName(cluster.servers.indexOf(server));
    await eventually(
      () => server.value(isCurrent, "postgres"),
      (value) => value === "t",
      { what: `${name} to catch up` },
    );
    const ids = await server.value("SELECT string_agg(id::text, ',') FROM writes", "postgres");
    return [name, ids?.split(",").map(Number) ?? []] as const;
  });
  return {
    rows: new Map(await Promise.all(tables)),
    timelineEnds: readTimelineEnds(primary, String(file).slice(0, 8)),
  };
}

function readTimelineEnds({ dataDir }: Postgres, hexTimeline: string): Map<number, number> {
  const current = Number(`0x${hexTimeline}`);
  const ends = new Map([[current, Infinity]]);
  if (current === 1) return ends;
  const history = readFileSync(join(dataDir, "pg_wal", `${hexTimeline}.history`), "utf8");
  for (const [, timeline, high, low] of history.matchAll(/^(\d+)\t(\w+)\/(\w+)/gm))
    ends.set(Number(timeline), Number(`0x${high}`) * 2 ** 32 + Number(`0x${low}`));
  return ends;
}
