/**
 * `npm run demo -- --failover` kills the primary while one client writes and another reads, and prints
 * each step of the failover when it happens.
 */
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { parsePid } from "../cli/pid_file.ts";
import { releaseSharedMemory } from "./cleanup.ts";
import { Reader, Writer } from "./clients.ts";
import {
  colorize,
  type DemoContext,
  heading,
  nodeCount,
  poolNodes,
  portOfNode,
  query,
  readLog,
  run,
  show,
  showNodes,
  waitFor,
} from "./context.ts";

const nodes = Array.from({ length: nodeCount }, (_, node) => node);
const seconds = (ms: number): string => `${(ms / 1000).toFixed(2)} s`;

/** Resolves to the problems found. */
export async function showFailover(context: DemoContext): Promise<readonly string[]> {
  await prepare(context);
  heading("Before");
  await showNodes(context);
  heading("Starting one writer and one reader");
  await query(context, "CREATE TABLE places AS SELECT n FROM generate_series(1, 3) n");
  await query(context, "CREATE TABLE visits (number int)");
  show("INSERT INTO visits VALUES (1)", "INSERT INTO visits VALUES (2)", "…");
  const writer = new Writer(context);
  const reader = new Reader(context);
  try {
    const warm = () => writer.acked.length >= 200 && reader.reads >= 200;
    await waitFor(context, "200 writes and 200 reads", warm);
    console.log(`  ${writer.acked.length} writes and ${reader.reads} reads so far`);
    await killPrimary(context, writer);
    const more = writer.acked.length + 200;
    await waitFor(context, "200 more writes", () => writer.acked.length >= more);
  } finally {
    await Promise.all([writer.stop(), reader.stop()]);
  }
  const problems = [
    ...(await reportNodes(context)),
    ...(await reportWrites(context, writer)),
    ...reportReads(reader),
  ];
  return [...problems, ...(await rejoinOldPrimary(context))];
}

/** Sets failover without scripts, and synchronous replication. */
async function prepare(context: DemoContext): Promise<void> {
  heading("Setting up failover without scripts");
  const settings = [
    "failover_method = promote",
    "failover_command = ''",
    "follow_primary_command = ''",
    // The reader shows that reads on a standby continue.
    "backend_weight0 = 0",
    "wal_fence_timeout = 1000",
    ...nodes.flatMap((node) => [
      `health_check_period${node} = 1`,
      `health_check_timeout${node} = 20`,
      `health_check_max_retries${node} = 0`,
    ]),
  ];
  for (const setting of settings.slice(0, 6)) console.log(`  ${setting}`);
  const conf = join(context.dir, "etc/pgpool.conf");
  appendFileSync(conf, `\n# Failover without scripts.\n${settings.join("\n")}\n`);
  const synchronous = `synchronous_standby_names = 'ANY 1 (${nodes.map((n) => `server${n}`).join(", ")})'`;
  show(`ALTER SYSTEM SET ${synchronous}`);
  for (const node of nodes) {
    const port = portOfNode(context, node);
    await query(context, `ALTER SYSTEM SET ${synchronous}`, port);
    await query(context, "SELECT pg_reload_conf()", port);
  }
  const quorum = "SELECT FROM pg_stat_replication WHERE sync_state = 'quorum'";
  const hasQuorum = async () =>
    (await query(context, quorum, portOfNode(context, 0))).rows.length === nodeCount - 1;
  await waitFor(context, "the standbys to confirm commits", hasQuorum);
  await run(["sh", join(context.dir, "pgpool_reload")], { cwd: context.dir });
  // pgpool logs this when it has read synchronous_standby_names of the primary.
  const readyPattern = /if node 0 is lost a standby will be promoted[\s\S]*synchronous with ANY 1/;
  await waitFor(context, "pgpool to detect synchronous replication", () =>
    readyPattern.test(readLog(context.dir)),
  );
}

/** Kills the primary, and prints what happens until a write succeeds and the other standby follows. */
async function killPrimary(context: DemoContext, writer: Writer): Promise<void> {
  const pidFile = join(context.dir, "data0/postmaster.pid");
  const pid = parsePid(readFileSync(pidFile, "latin1").split("\n")[0] ?? "");
  if (pid === undefined) throw new Error("the primary has no pid");
  heading(`kill -9 ${pid}: killing the primary`);
  const logged = readLog(context.dir).length;
  const oldPort = portOfNode(context, 0);
  const killedAt = performance.now();
  process.kill(pid, "SIGKILL");
  const reported = new Set<string>();
  const report = (what: string, at = performance.now()) => {
    if (reported.has(what)) return;
    reported.add(what);
    console.log(`  ${seconds(at - killedAt).padStart(7)}  ${what}`);
  };
  const poll = () => {
    for (const { at, message } of writer.failed) report(`a write fails: ${message}`, at);
    const newLog = readLog(context.dir).slice(logged);
    for (const [pattern, text] of logPatterns) {
      const match = pattern.exec(newLog);
      if (match !== null) report(text(match[1] ?? ""));
    }
    const first = writer.acked.find(({ port }) => port !== oldPort);
    const node = first === undefined ? "" : `node ${first.port - oldPort}`;
    if (first !== undefined)
      report(colorize("green", `the first write is accepted, by ${node}`), first.at);
    return first !== undefined && / follows node /.test(newLog);
  };
  await waitFor(context, "a write on a new primary, and a standby that follows it", poll, 60_000);
}

/** Log patterns, and the message to print for each. */
const logPatterns: readonly (readonly [RegExp, (group: string) => string])[] = [
  [/=== Starting degeneration/, () => "pgpool marks node 0 as down"],
  [/promoting node (\d+)/, (node) => `pgpool promotes node ${node}, which has the most WAL`],
  [/node (\d+) is promoted/, (node) => `node ${node} is the primary`],
  [/node (\d+ follows node \d+)/, (who) => `node ${who}`],
];

async function reportNodes(context: DemoContext): Promise<readonly string[]> {
  heading("After");
  const found = await showNodes(context);
  const [lost, ...others] = found;
  const primaries = others.filter(({ role }) => role === "primary").length;
  return [
    ...(lost?.status === "down" ? [] : ["node 0 was killed and is not down"]),
    ...others.filter(({ status }) => status === "down").map(({ id }) => `node ${id} is down`),
    ...(primaries === 1 ? [] : [`${primaries} primaries`]),
  ];
}

/** Verifies that every live server has every acknowledged write. */
async function reportWrites(context: DemoContext, writer: Writer): Promise<readonly string[]> {
  heading("Was anything lost?");
  const { acked, failed, sessionsLost } = writer;
  const problems: string[] = [];
  for (const { id } of (await poolNodes(context)).filter(({ status }) => status !== "down")) {
    const numbers = async () =>
      (await query(context, "SELECT number FROM visits", portOfNode(context, id))).rows.map(
        ([n]) => n,
      );
    let stored: (string | null | undefined)[] = [];
    const missing = () => {
      const set = new Set(stored);
      return acked.filter(({ number }) => !set.has(String(number))).length;
    };
    const complete = async () => {
      stored = await numbers();
      return missing() === 0;
    };
    await waitFor(context, "the last writes to arrive", complete, 10_000).catch(() => undefined);
    context.signal.throwIfAborted();
    const duplicates = stored.length - new Set(stored).size;
    console.log(
      `  node ${id}: ${acked.length} acknowledged writes, ${missing()} missing, ${duplicates} duplicated`,
    );
    if (missing() > 0) problems.push(`node ${id} lacks ${missing()} acknowledged writes`);
    if (duplicates > 0) problems.push(`node ${id} has ${duplicates} duplicate writes`);
  }
  const failures = failed.length === 1 ? "1 write" : `${failed.length} writes`;
  console.log(
    `  the writer: ${failures} failed, and it ${sessionsLost === 0 ? "kept" : "lost"} its session`,
  );
  if (sessionsLost === 0) return problems;
  return [...problems, `the writing client lost its session ${sessionsLost} times`];
}

function reportReads({ reads, failures, slowestMs, sessionsLost }: Reader): readonly string[] {
  console.log(
    `  the reader: ${reads} reads, ${failures} failed, the slowest took ${Math.round(slowestMs)} ms`,
  );
  return [
    ...(failures === 0 ? [] : [`${failures} reads on a standby failed`]),
    ...(sessionsLost === 0 ? [] : [`the reading client lost its session`]),
  ];
}

async function rejoinOldPrimary(context: DemoContext): Promise<readonly string[]> {
  heading("Bringing the old primary back as a standby");
  const binDir = "SELECT setting FROM pg_config WHERE name = 'BINDIR'";
  const [[bin] = []] = (await query(context, binDir, portOfNode(context, 1))).rows;
  if (!existsSync(join(bin ?? "", "pg_basebackup"))) {
    console.log("  Its timeline has diverged, so it must be rewound or rebuilt.");
    console.log(
      `  That needs pg_rewind or pg_basebackup, and this PostgreSQL has neither (${bin}).`,
    );
    console.log("  So it stays down.");
    return [];
  }
  releaseSharedMemory(context.dir);
  const url = `postgres://${context.user}@localhost:${context.port}/test`;
  // A commit that no standby confirmed was never acknowledged, and may exist only on node 0.
  const args = ["rejoin", "-D", "data0", "--discard-diverged", url];
  console.log(`  pgpool ${args.join(" ")}`);
  const startedAt = performance.now();
  const options = { cwd: context.dir, detached: true, timeoutMs: 90_000 };
  if ((await run([context.binary, ...args], options)) !== 0) return ["node 0 could not rejoin"];
  const isStandby = async () => {
    const node = (await poolNodes(context))[0];
    return node?.status !== "down" && node?.role === "standby";
  };
  await waitFor(context, "pgpool to attach node 0", isStandby);
  console.log(`  done in ${seconds(performance.now() - startedAt)}: pgpool has attached node 0`);
  const all = await showNodes(context);
  return all.filter(({ status }) => status === "down").map(({ id }) => `node ${id} is down`);
}
