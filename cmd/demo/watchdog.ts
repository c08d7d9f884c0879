/**
 * `npm run demo -- --watchdog`: kills the leader of three pgpools while a client writes through the
 * delegate IP. Each pgpool runs in a network namespace. Without namespaces all three listen on
 * loopback, and the demo prints what it skips.
 */

import { type ChildProcess, spawn, spawnSync } from "node:child_process";
import {
  appendFileSync,
  closeSync,
  existsSync,
  openSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { withTimeoutOr } from "../../core/base/timer.ts";
import { SqlClient } from "../cli/sql_client.ts";
import { colorize, type DemoContext, heading, printLogTail, run, waitFor } from "./context.ts";
import { HostNetwork, netnsUnavailableReason } from "./network.ts";

const count = 3;
const ids = Array.from({ length: count }, (_, id) => id);
const seconds = (ms: number): string => `${(ms / 1000).toFixed(2)} s`;

type Cluster = {
  readonly context: DemoContext;
  readonly network: HostNetwork | undefined;
  /** One for each host; undefined before its start. */
  readonly pgpools: (ChildProcess | undefined)[];
};

const home = ({ context }: Cluster, id: number): string => join(context.dir, `pgpool${id}`);
const configOf = (cluster: Cluster, id: number): string =>
  join(home(cluster, id), "etc/pgpool.conf");
const portOf = (context: DemoContext, id: number): number => context.port + 4 * id;

/** Resolves to the problems found. */
export async function showWatchdog(
  context: DemoContext,
  waitForInterrupt: (hints: readonly string[]) => Promise<void>,
) {
  const reason = netnsUnavailableReason();
  const network = reason === undefined ? await HostNetwork.withHosts(count) : undefined;
  if (reason !== undefined) {
    heading(`On the loopback, since ${reason}`);
    console.log(`  No virtual IP or network partition is shown. The client tries the three pgpools
  in turn, as libpq does with multiple hosts.`);
  }
  const cluster: Cluster = { context, network, pgpools: [] };
  try {
    const problems = await runScenario(cluster);
    await waitForInterrupt(hintsOf(cluster));
    return problems;
  } catch (error) {
    if (!context.signal.aborted) for (const id of ids) printLogTail(home(cluster, id));
    throw error;
  } finally {
    await tearDown(cluster);
  }
}

async function runScenario(cluster: Cluster): Promise<readonly string[]> {
  const { context, network } = cluster;
  heading(`Creating a PostgreSQL cluster and ${count} pgpools in ${context.dir}`);
  const ports = ["-wn", String(count), "-n", "1", "-wp", String(context.port)];
  const exitCode = await run(
    [context.binary, "watchdog", "setup", ...ports, "-pg", String(context.port + 4 * count)],
    { cwd: context.dir },
  );
  if (exitCode !== 0) return ["could not create the test installation"];
  prepare(cluster);
  await startClusters(cluster);
  heading(network ? "Starting a pgpool on each of three hosts" : "Starting three pgpools");
  for (const id of ids) start(cluster, id);
  const leader = await waitForLeader(cluster, ids);
  printInfo(cluster, leader);
  const first = await connectWithRetry(cluster);
  await first.query("CREATE TABLE visits (number int)");
  first.close();

  heading(network ? `A client writes through ${network.delegateIp}` : "A client writes");
  const writer = new Writer(cluster);
  try {
    await waitFor(context, "50 writes", () => writer.acked.length >= 50);
    await killLeader(cluster, leader, writer);
    const more = writer.acked.length + 50;
    await waitFor(context, "50 more writes", () => writer.acked.length >= more);
  } finally {
    await writer.stop();
  }
  const problems = await reportWrites(cluster, writer);
  heading(`pgpool ${leader} comes back`);
  start(cluster, leader);
  const now = await waitForLeader(cluster, ids);
  printInfo(cluster, now);
  return now === leader ? [...problems, "the restarted pgpool became the leader"] : problems;
}

function prepare(cluster: Cluster): void {
  const { network, context } = cluster;
  const heartbeatLines = ["wd_heartbeat_keepalive = 1", "wd_heartbeat_deadtime = 5"];
  heading("Setting the heartbeat interval to one second");
  for (const line of heartbeatLines) console.log(`  ${line}`);
  const hosts = network?.hosts ?? [];
  const hostLines = hosts.flatMap(({ index, address }) => [
    `hostname${index} = '${address}'`,
    `heartbeat_hostname${index} = '${address}'`,
  ]);
  const delegate = Object.entries(network?.delegateSettings ?? {}).map(
    ([name, value]) => `${name} = '${value}'`,
  );
  const backendLines = network === undefined ? [] : [`backend_hostname0 = '${network.gateway}'`];
  for (const id of ids) {
    // Clients of the delegate IP find every pgpool on the same port.
    const portLines = network === undefined ? [] : [`port = ${context.port}`];
    const ports = network === undefined ? [] : ids.map((n) => `pgpool_port${n} = ${context.port}`);
    const lines = [
      "",
      "# The demonstration.",
      // The hosts share a file system, so each pgpool needs a separate socket directory.
      `unix_socket_directories = '${home(cluster, id)}/run'`,
      ...heartbeatLines,
      ...portLines,
      ...ports,
      ...hostLines,
      ...backendLines,
      ...delegate,
    ];
    appendFileSync(configOf(cluster, id), `${lines.join("\n")}\n`);
  }
  if (network === undefined) return;
  const subnet = network.gateway.replace(/\d+$/, "0/24");
  appendFileSync(join(home(cluster, 0), "data0/pg_hba.conf"), `host all all ${subnet} trust\n`);
}

/** Runs `startall` of pgpool 0 without the two lines that start pgpool and wait for it. */
async function startClusters(cluster: Cluster): Promise<void> {
  const script = readFileSync(join(home(cluster, 0), "startall"), "utf8");
  const path = join(cluster.context.dir, "start_clusters");
  const lines = script.split("\n").filter((line) => !line.includes("/pgpool "));
  writeFileSync(path, lines.join("\n"));
  if ((await run(["sh", path])) !== 0) throw new Error("PostgreSQL did not start");
}

function start(cluster: Cluster, id: number): void {
  const { context, network } = cluster;
  const log = openSync(join(home(cluster, id), "log/pgpool.log"), "a");
  const argv = [
    ...(network?.host(id).execPrefix ?? []),
    context.binary,
    ...["-n", "-D", "-f", configOf(cluster, id), "-F", join(home(cluster, id), "etc/pcp.conf")],
  ];
  const [program = "", ...args] = argv;
  // Detached, so that Ctrl-C does not reach it.
  cluster.pgpools[id] = spawn(program, args, { stdio: ["ignore", log, log], detached: true });
  closeSync(log);
}

// --- Watchdog status ---

type Info = {
  readonly escalated: boolean;
  readonly alive_node_count: number;
  readonly nodes: readonly { readonly id: number; readonly state_name: string }[];
};

/** `pgpool watchdog info`, with the local node first. Undefined if it does not respond. */
function infoOf(cluster: Cluster, id: number): Info | undefined {
  const args = ["watchdog", "info", "--json", "-f", configOf(cluster, id)];
  const { status, stdout } = spawnSync(cluster.context.binary, args, { encoding: "utf8" });
  return status === 0 ? (JSON.parse(stdout) as Info) : undefined;
}

/** Waits for a leader with quorum, and resolves to its id. */
async function waitForLeader(cluster: Cluster, candidates: readonly number[]): Promise<number> {
  let leader = -1;
  const hasLeader = () => {
    const states = candidates.map((id) => infoOf(cluster, id));
    const at = states.findIndex((info) => info?.nodes[0]?.state_name === "LEADER");
    const following = states.filter((info) => info?.nodes[0]?.state_name === "STANDBY");
    leader = candidates[at] ?? -1;
    return following.length === candidates.length - 1 && states[at]?.escalated === true;
  };
  await waitFor(cluster.context, "a leader to be elected", hasLeader, 60_000);
  return leader;
}

function printInfo(cluster: Cluster, id: number): void {
  console.log(`  pgpool watchdog info -f ${configOf(cluster, id)}`);
  const args = ["watchdog", "info", "-f", configOf(cluster, id)];
  const { stdout } = spawnSync(cluster.context.binary, args, { encoding: "utf8" });
  const lines = stdout.trimEnd().replaceAll(/^/gm, "  ");
  console.log(lines.replaceAll(/LEADER/g, (word) => colorize("green", word)));
}

// --- Client ---

const RESPONSE_TIMEOUT_MS = 1000;

async function inTime<T extends object>(work: Promise<T>): Promise<T> {
  const result = await withTimeoutOr<T | undefined>(work, RESPONSE_TIMEOUT_MS, undefined);
  if (result === undefined) throw new Error(`no response within ${RESPONSE_TIMEOUT_MS / 1000} s`);
  return result;
}

async function connectAnywhere({ context, network }: Cluster): Promise<SqlClient> {
  const login = { user: context.user, database: "test", applicationName: "demo" };
  const targets = network
    ? [{ host: network.delegateIp, port: context.port }]
    : ids.map((id) => ({ host: "127.0.0.1", port: portOf(context, id) }));
  let last: unknown;
  for (const target of targets) {
    try {
      return await inTime(SqlClient.connect(target, login));
    } catch (error) {
      last = error;
    }
  }
  throw last;
}

/** A new leader may not have the delegate IP or accept clients yet. */
async function connectWithRetry(cluster: Cluster): Promise<SqlClient> {
  const { promise, resolve } = Promise.withResolvers<SqlClient>();
  await waitFor(cluster.context, "a connection", async () => {
    resolve(await connectAnywhere(cluster));
    return true;
  });
  return await promise;
}

/** Inserts 1, 2, 3, … and reconnects when the connection is lost. */
class Writer {
  readonly acked: { readonly number: number; readonly at: number }[] = [];
  sessionsLost = 0;
  readonly #cluster: Cluster;
  readonly #done: Promise<void>;
  #stopping = false;

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.#done = this.#run();
  }

  async stop(): Promise<void> {
    this.#stopping = true;
    await this.#done;
  }

  async #run(): Promise<void> {
    let sql: SqlClient | undefined;
    for (let number = 1; !this.#stopping && !this.#cluster.context.signal.aborted;) {
      try {
        sql ??= await connectAnywhere(this.#cluster);
        await inTime(sql.query(`INSERT INTO visits VALUES (${number})`));
        this.acked.push({ number, at: performance.now() });
        number++;
      } catch {
        if (sql !== undefined) this.sessionsLost++;
        sql?.close();
        sql = undefined;
        number++; // the lost write may have succeeded, so it is not repeated
      }
      await delay(5);
    }
    sql?.close();
  }
}

async function killLeader(cluster: Cluster, leader: number, writer: Writer): Promise<void> {
  const { context, network, pgpools } = cluster;
  const { pid } = pgpools[leader] ?? {};
  const before = writer.acked.length;
  const killedAt = performance.now();
  pgpools[leader]?.kill("SIGKILL");
  const host = network === undefined ? "" : ", and its host is off the network";
  heading(`kill -9 ${pid}: the leader, pgpool ${leader}, is gone${host}`);
  if (network !== undefined) await network.removeDelegateIp(leader);
  const rest = ids.filter((id) => id !== leader);
  if (network !== undefined) {
    await waitFor(
      context,
      "the address to move",
      async () => (await network.holdersOf(network.delegateIp)).some((id) => rest.includes(id)),
      60_000,
    );
    const [holder] = await network.holdersOf(network.delegateIp);
    const after = seconds(performance.now() - killedAt);
    console.log(`  ${after}  host ${holder} has ${network.delegateIp}`);
  }
  const isNew = () => (writer.acked.at(-1)?.at ?? 0) > killedAt && writer.sessionsLost > 0;
  await waitFor(context, "a write after the loss", isNew, 60_000);
  const next = writer.acked
    .slice(before)
    .find(({ at }, i, all) => at - (all[i - 1]?.at ?? at) > 100);
  const first = (next ?? writer.acked.at(-1))?.at ?? performance.now();
  console.log(`  ${seconds(first - killedAt)}  the client has reconnected and is writing`);
  const now = await waitForLeader(cluster, rest);
  printInfo(cluster, now);
}

async function reportWrites(cluster: Cluster, writer: Writer): Promise<readonly string[]> {
  const sql = await connectWithRetry(cluster);
  const { rows } = await sql.query("SELECT number, count(*) FROM visits GROUP BY number");
  sql.close();
  const found = new Map(rows.map(([number, times]) => [Number(number), Number(times)]));
  const missing = writer.acked.filter(({ number }) => !found.has(number)).length;
  const duplicates = [...found.values()].filter((times) => times > 1).length;
  console.log(
    `  ${writer.acked.length} acknowledged writes, ${missing} missing, ${duplicates} duplicated; ${writer.sessionsLost} session lost`,
  );
  return missing + duplicates === 0 ? [] : ["writes were lost or duplicated"];
}

const hintsOf = (cluster: Cluster): readonly string[] => {
  const { context, network } = cluster;
  const host = network?.delegateIp ?? "127.0.0.1";
  return [
    `psql -h ${host} -p ${context.port} -U ${context.user} test`,
    `${context.binary} watchdog info -v -f ${configOf(cluster, 0)}`,
    `logs: ${context.dir}/pgpool*/log/pgpool.log`,
    ...(network === undefined
      ? []
      : [`ip link set ${network.host(0).port} nomaster    # disconnects host 0`]),
  ];
};

async function tearDown(cluster: Cluster): Promise<void> {
  const { pgpools, network, context } = cluster;
  for (const pgpool of pgpools) pgpool?.kill("SIGINT");
  const hasExited = (pgpool: ChildProcess | undefined) =>
    pgpool === undefined || pgpool.exitCode !== null || pgpool.signalCode !== null;
  const end = performance.now() + 15_000;
  while (!pgpools.every(hasExited) && performance.now() < end) await delay(20);
  for (const pgpool of pgpools) if (!hasExited(pgpool)) pgpool?.kill("SIGKILL");
  network?.remove();
  rmSync(join(context.dir, "shutdownall"), { force: true }); // it would wait for pgpools that have exited
  const script = join(context.dir, "pgpool0/shutdownall");
  if (!existsSync(script)) return;
  const text = readFileSync(script, "utf8");
  const lines = text.split("\n").filter((line) => !line.includes("/pgpool "));
  const path = join(context.dir, "stop_clusters");
  writeFileSync(path, lines.join("\n"));
  await run(["sh", path], { detached: true, timeoutMs: 30_000 });
}
