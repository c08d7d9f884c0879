/**
 * Repairs a cluster as an operator would: restores the network, starts what was stopped, and runs
 * `pgpool rejoin` on old primaries. It never promotes or attaches a server, and never changes a
 * standby; pgpool must do that.
 */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { mustRun, type Pgpool, type Postgres } from "../cluster/harness/harness.ts";
import { type Cluster, serverName } from "./cluster.ts";
import { connectionUrl } from "./configuration.ts";
import { unfence } from "./fence.ts";
import { poll, RECOVERY_DEADLINE_MS, requireStandbys } from "./inspection.ts";
import { hasSlots } from "./topologies.ts";

export type Log = (message: string) => void;

/** Returns the primary, once all standbys stream from it and all pgpools use all servers. */
export async function repair(cluster: Cluster, log: Log, attempts = 3): Promise<Postgres> {
  const { network, servers, pgpools, watchdog } = cluster;
  await network.unfilter();
  for (const { end } of pgpools)
    if (end !== undefined && !end.includes("SIGKILL")) throw new Error(`pgpool crashed: ${end}`);
  await Promise.all(pgpools.filter(({ end }) => end !== undefined).map((pgpool) => pgpool.start()));
  await watchdog.untilAgreed(undefined, RECOVERY_DEADLINE_MS);
  // A standby that started before the rejoin could stream from the old primary, and diverge.
  const { oldPrimaries } = await poll(() => agreedState(cluster), "the pgpools to agree");
  for (const server of oldPrimaries) await rejoin(cluster, server, log);
  await Promise.all(servers.filter(({ running }) => !running).map((server) => server.start()));
  const initialChecks = await poll(() => successfulChecks(cluster), "health check statistics");
  const state = await poll(async () => {
    const checks = await successfulChecks(cluster);
    const current = await agreedState(cluster);
    const { primary, statuses } = current;
    if (current.oldPrimaries.length > 0) return current;
    await requireStandbys(
      cluster,
      primary,
      servers.filter((server) => server !== primary),
    );
    if (!statuses.every((status) => status === "up" || status === "waiting"))
      throw new Error(`the node statuses are ${statuses.join(" ")}`);
    // A health check that began during the fault can still detach its node.
    if (initialChecks.some((count, i) => count === checks[i]))
      throw new Error("a node has not passed a health check since the fault");
    return current;
  }, "a healthy cluster");
  if (state.oldPrimaries.length === 0) return state.primary;
  if (attempts === 1) throw new Error("a second primary remains after repeated rejoins");
  // A failover can finish after its fault has ended.
  return await repair(cluster, log, attempts - 1);
}

/** One count for each pgpool and node. */
async function successfulChecks({ pgpools }: Cluster): Promise<number[]> {
  const views = await Promise.all(
    pgpools.map((pgpool) => pgpool.show("pool_health_check_stats", "postgres")),
  );
  return views.flat().map(({ success_count }) => Number(success_count));
}

export async function agreedState({ servers, pgpools }: Cluster) {
  const views = await Promise.all(pgpools.map((pgpool) => pgpool.show("pool_nodes", "postgres")));
  const nodes = views.map((rows) => rows.findIndex(({ role }) => role === "primary"));
  const primary = servers.find((_, node) => nodes.every((each) => each === node));
  if (primary === undefined) throw new Error(`the pgpools' primaries are ${nodes.join(" and ")}`);
  if (await primary.isInRecovery()) throw new Error("the pgpools' primary is a standby");
  const oldPrimaries = servers.filter(
    (server) => server !== primary && !existsSync(join(server.dataDir, "standby.signal")),
  );
  return { primary, oldPrimaries, statuses: views.flat().map(({ status }) => status) };
}

export async function rejoin(
  { servers, serverSettings, watchdog, topology, password }: Cluster,
  server: Postgres,
  log: Log,
  /** Identifies the primary if its timeline is not the newest. */
  via?: Pgpool,
): Promise<void> {
  const name = serverName(servers.indexOf(server));
  log(`rejoining ${name}`);
  unfence(server);
  const isEmpty = !existsSync(join(server.dataDir, "PG_VERSION"));
  // With either option the server remains a child process, which the scope can clean up.
  const mode = server.running || isEmpty || via ? "--no-start" : "--before-start";
  await mustRun([
    "env",
    ...server.execPrefix,
    ...[watchdog.pgpool(0).program.path, "rejoin", "-D", server.dataDir],
    ...["--discard-diverged", mode, "--application-name", name],
    ...(hasSlots(topology) ? ["--slot", name] : []),
    ...["--bindir", server.install.bin, connectionUrl(via ? [via] : servers, password)],
  ]);
  if (isEmpty) server.configure(serverSettings); // the copy has the primary's address
  // rejoin does not stop a standby that already streams.
  if (!server.running) await server.start();
}
