/**
 * `npm run demo`: builds the binary, starts a primary, two standbys and a pgpool, shows what pgpool does
 * with statements, and runs until Ctrl-C. `--failover` kills the primary under load. At the end all
 * servers are stopped and their files removed.
 */
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import {
  type Command,
  defineCommand,
  runCommand,
  usageError,
  type Values,
} from "../cli/options.ts";
import { setupModes } from "../setup/files.ts";
import { serverOwner } from "../setup/owner.ts";
import { cleanUpKilled, killAll } from "./cleanup.ts";
import { colorize, type DemoContext, heading, nodeCount, run } from "./context.ts";
import { showFailover } from "./failover.ts";
import { tour } from "./tour.ts";
import { showWatchdog } from "./watchdog.ts";

const root = fileURLToPath(new URL("../..", import.meta.url).href);
const binary = join(root, "dist", "pgpool");

const flags = {
  failover: { brief: "kill the primary while clients write and read, and show what happens" },
  watchdog: {
    brief: "kill the leader of three pgpools while a client writes through their address",
  },
  check: { brief: "do not stay: end with 0 when all was as it should be, else with 1" },
  mode: {
    short: "m",
    arg: "MODE",
    brief: "streaming (the default), native, snapshot, logical, slony or raw; or setup's letters",
  },
  "no-build": { brief: "build dist/pgpool only if it is missing" },
  help: { short: "h", brief: "print this help" },
} as const;

const demoCommand: Command<typeof flags> = defineCommand({
  name: "demo",
  brief: "a cluster with pgpool in front of it, to look at and to try out",
  usage: ["[--check] [--mode MODE]", "--failover [--check]", "--watchdog [--check]"],
  flags,
  notes: `It builds the binary, makes three PostgreSQL clusters and a pgpool in a temporary directory, shows
what they do, tells how to connect, and stays until Ctrl-C, which stops and removes everything.
PostgreSQL is that of $PGBIN, of pg_config or of /usr/lib/postgresql; where there is none, micromamba,
mamba or conda gets it from conda-forge, once. As root the servers are run by user postgres, or nobody.
Ports are chosen freely.

--mode native and --mode snapshot make three servers that know nothing of each other, which pgpool keeps
the same: a database is made and filled through pgpool, and its rows are compared on all of them.

--failover takes about half a minute: the cluster replicates synchronously, a client writes and
another reads, the primary is killed by SIGKILL, pgpool promotes a standby (failover_method = promote,
health_check_period = 1), and every acknowledged write is looked for on the new primary. Then the old
primary comes back as a standby by online recovery, which needs pg_basebackup.

--watchdog takes about half a minute too: three pgpools before one PostgreSQL, each on a host of its own
(a network namespace, for which it must be run by root; else on the loopback), a delegate IP, a client
that writes through it, and the leader killed by SIGKILL.

Colours are used on a terminal only, and not with NO_COLOR in the environment.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(values, operands, call) {
    const [extra] = operands;
    if (extra !== undefined) return usageError(demoCommand, call, `unexpected word "${extra}"`);
    const { mode: word = "streaming" } = values;
    const letter = letterOf(word);
    if (letter === undefined) return usageError(demoCommand, call, `unknown mode "${word}"`);
    if (letter !== "s" && values.failover === true) {
      return usageError(demoCommand, call, "--failover shows streaming replication only");
    }
    if (values.watchdog === true && (letter !== "s" || values.failover === true)) {
      return usageError(demoCommand, call, "--watchdog goes with --check only");
    }
    return await demo(values, letter);
  },
});

const modeLetters: { readonly [word: string]: string } = {
  streaming: "s",
  native: "r",
  snapshot: "i",
  logical: "l",
  slony: "y",
  raw: "n",
};

/** The letter that `pgpool setup -m` has for a mode. */
function letterOf(mode: string): string | undefined {
  const letter = Object.hasOwn(modeLetters, mode) ? modeLetters[mode] : mode;
  return letter !== undefined && Object.hasOwn(setupModes, letter) ? letter : undefined;
}

async function demo(values: Values<typeof flags>, letter: string): Promise<number> {
  const stopping = new AbortController();
  const signals = ["SIGINT", "SIGTERM", "SIGHUP"] as const;
  for (const signal of signals) process.on(signal, () => stopping.abort(new Error("interrupted")));

  if (values["no-build"] !== true || !existsSync(binary)) {
    heading("Building the binary");
    if ((await run([process.execPath, join(root, "build.ts")])) !== 0) return 1;
  }

  const { signal } = stopping;
  const context: DemoContext = {
    dir: mkdtempSync(join(tmpdir(), "pgpool-demo-")),
    port: await freePorts(values.watchdog === true ? 16 : nodeCount + 3),
    user: serverOwner(undefined).name,
    mode: setupModes[letter] ?? "streaming_replication",
    binary,
    signal,
  };
  try {
    if (values.watchdog === true) {
      const problems = await showWatchdog(context, async (hints) => {
        if (values.check !== true) await waitForInterrupt(context, hints);
      });
      return reportResult(values, problems);
    }
    heading(`Making ${nodeCount} PostgreSQL clusters and a pgpool, in ${context.dir}`);
    const args = ["setup", "-m", letter, "-n", String(nodeCount), "-p", String(context.port)];
    args.push("--http-port", String(httpPort(context.port)));
    const exitCode = await run([binary, ...args, "--no-stop"], { cwd: context.dir });
    if (exitCode !== 0 || signal.aborted) return 1;
    const problems = await (values.failover === true ? showFailover(context) : tour(context));
    if (signal.aborted) return 1;
    if (values.check !== true) {
      for (const problem of problems) console.error(`check failed: ${problem}`);
      await waitForInterrupt(context, hintsOf(context));
      return 0;
    }
    return reportResult(values, problems);
  } catch (error) {
    if (signal.aborted) return 1;
    throw error;
  } finally {
    await tearDown(context);
  }
}

function reportResult({ check }: Values<typeof flags>, problems: readonly string[]): number {
  for (const problem of problems) console.error(`check failed: ${problem}`);
  if (check !== true) return 0;
  const all = problems.length === 0;
  console.log(`\n${all ? colorize("green", "All checks passed.") : "The check failed."}`);
  return all ? 0 : 1;
}

/** Follows the ports of pgpool, PCP and the nodes. */
const httpPort = (port: number): number => port + 2 + nodeCount;

function hintsOf({ dir, port, user }: DemoContext): readonly string[] {
  const pcp = `-h localhost -p ${port + 1} -U ${user}`;
  return [
    `psql -h localhost -p ${port} -U ${user} test`,
    `postgresql://${user}@localhost:${port}/test`,
    `PCPPASSFILE=${dir}/pcppass ${binary} pcp status ${pcp} --watch`,
    `dashboard: http://localhost:${httpPort(port)}/ (user and password: ${user})`,
    `log: ${dir}/log/pgpool.log`,
  ];
}

async function waitForInterrupt({ signal }: DemoContext, hints: readonly string[]): Promise<void> {
  heading("Try it");
  for (const hint of hints) console.log(`  ${hint}`);
  console.log("\nCtrl-C stops everything and removes it.");
  const keepAlive = setInterval(() => {}, 60_000);
  await new Promise<void>((resolve) => {
    if (signal.aborted) resolve();
    else signal.addEventListener("abort", () => resolve());
  });
  clearInterval(keepAlive);
}

async function tearDown({ dir }: DemoContext): Promise<void> {
  heading("Stopping everything");
  cleanUpKilled(dir);
  const script = join(dir, "shutdownall");
  if (existsSync(script))
    await run(["sh", script], { cwd: dir, detached: true, timeoutMs: 30_000 });
  killAll(dir);
  cleanUpKilled(dir);
  rmSync(dir, { recursive: true, force: true, maxRetries: 20 });
  console.log("  nothing is left behind");
}

/** The first of `count` consecutive free ports below the ephemeral range. */
async function freePorts(count: number): Promise<number> {
  for (let tries = 0; tries < 100; tries++) {
    const first = 10_000 + Math.floor(Math.random() * 9_000);
    const wanted = Array.from({ length: count }, (_, i) => first + i);
    const free = await Promise.all(wanted.map(isFree));
    if (free.every(Boolean)) return first;
  }
  throw new Error(`no ${count} free ports in a row between 10000 and 19000`);
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, () => server.close(() => resolve(true)));
  });
}

process.exitCode = await runCommand(demoCommand, process.argv.slice(2), {
  program: "npm run demo --",
  out: (text) => process.stdout.write(text),
  err: (text) => process.stderr.write(text),
}).catch((error: unknown) => {
  console.error(`demo: ${error instanceof Error ? error.message : String(error)}`);
  return 1;
});
process.exit();
