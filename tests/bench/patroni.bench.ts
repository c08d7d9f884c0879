/**
 * `npm run bench:patroni` measures the write interruption when the primary changes, with pgpool's
 * built-in failover and with Patroni. Each run uses a new cluster.
 */
import { loadavg } from "node:os";
import { parseArgs } from "node:util";
import { isAlive, mustRun, pause, processTree, Scope } from "../cluster/harness/machine.ts";
import { WriteLoad } from "../cluster/harness/write_load.ts";
import { type HaCluster, systems, type Timeouts } from "./ha_clusters.ts";
import { cell, markdown, spread } from "./table.ts";

const usage = `usage: npm run bench:patroni -- [options]
  --systems LIST   pgpool, patroni-haproxy, patroni-pgpool (default: the first two)
  --events LIST    switchover, kill, freeze (default: all)
  --timeouts LIST  default, short (default: both)
  --rounds N       runs of each combination (default 3)
  --clients N      writing clients (default 4)
  --help           show this help

Lists are comma-separated. Requires dist/pgpool, patroni, etcd and haproxy.`;

const { values: args } = parseArgs({
  options: {
    systems: { type: "string", default: "pgpool,patroni-haproxy" },
    events: { type: "string", default: "switchover,kill,freeze" },
    timeouts: { type: "string", default: "default,short" },
    rounds: { type: "string", default: "3" },
    clients: { type: "string", default: "4" },
    help: { type: "boolean", default: false },
  },
});

const timeoutSets = {
  default: {
    pgpool: {},
    patroni: { ttl: 30, loop_wait: 10, retry_timeout: 10 },
    haproxy: { checks: "inter 3s fall 3 rise 2", checkTimeout: "5s" },
  },
  // Both systems check every second and wait at least 4 s for a failed primary.
  short: {
    pgpool: { health_check_timeout: 1, health_check_max_retries: 1, health_check_retry_delay: 4 },
    patroni: { ttl: 5, loop_wait: 1, retry_timeout: 2 },
    haproxy: { checks: "inter 1s fall 1 rise 1", checkTimeout: "1s" },
  },
} satisfies Record<string, Timeouts>;

const events = {
  switchover: (cluster) => cluster.switchOver(),
  kill: killPrimary,
  freeze: async (cluster, scope) => {
    scope.defer(() => killPrimary(cluster));
    signalPrimary(cluster, "SIGSTOP");
  },
} satisfies Record<string, (cluster: HaCluster, scope: Scope) => Promise<unknown>>;

const THINK_TIME_MS = 20;
/** Also covers HAProxy's first checks, before which it sends clients to standbys. */
const WARM_UP_MS = 4000;
/** Writes can block again while the standbys reconnect. */
const COOL_DOWN_MS = 5000;

type Outcome = { readonly seconds: number; readonly errors: number; readonly lost: number };

type Scenario = {
  readonly event: keyof typeof events;
  readonly timeouts: keyof typeof timeoutSets;
  readonly system: keyof typeof systems;
  readonly outcomes: Outcome[];
};

function signalPrimary({ primaryPids }: HaCluster, signal: NodeJS.Signals): void {
  for (const pid of primaryPids.flatMap(processTree)) if (isAlive(pid)) process.kill(pid, signal);
}

async function killPrimary(cluster: HaCluster): Promise<void> {
  // Otherwise backends would outlive the postmaster and notify their clients.
  signalPrimary(cluster, "SIGSTOP");
  signalPrimary(cluster, "SIGKILL");
  await cluster.primary.kill();
}

/** The fixtures disable fsync, which would hide the cost of checkpoints and restarts. */
async function enableFsync({ servers }: HaCluster, scope: Scope): Promise<void> {
  await mustRun(["sync", "--file-system", scope.dir]);
  for (const server of servers) {
    await server.sql("ALTER SYSTEM SET fsync = on", "postgres");
    await server.sql("SELECT pg_reload_conf()", "postgres");
  }
}

async function measure(scenario: Scenario, clients: number): Promise<Outcome> {
  await using scope = new Scope();
  const timeouts = timeoutSets[scenario.timeouts];
  const cluster = await systems[scenario.system](scope, timeouts);
  await enableFsync(cluster, scope);
  await cluster.primary.sql("CREATE TABLE acked (id int)");
  const load = new WriteLoad(cluster, clients, THINK_TIME_MS);
  scope.defer(() => load.stop());
  await load.untilAcked(100);
  // The result depends on when the event occurs within the longest polling cycle.
  await pause(WARM_UP_MS + Math.random() * timeouts.patroni.loop_wait * 1000);

  const since = performance.now();
  const earlierErrors = load.failures.length;
  await events[scenario.event](cluster, scope);
  const { port } = await load.firstAckElsewhere(cluster.primary.port, 40_000);
  await pause(COOL_DOWN_MS);
  await load.untilAcked(load.acked.length + clients);
  await load.stop();

  const promoted = cluster.servers.find((server) => server.port === port);
  const rows = (await promoted?.sql("SELECT id FROM acked")) ?? [];
  return {
    seconds: Math.round(load.longestPauseSince(since)) / 1000,
    errors: load.failures.length - earlierErrors,
    lost: load.compare(rows.map(({ id }) => Number(id))).missing.length,
  };
}

function report(scenarios: readonly Scenario[]): string {
  const header = ["Event", "Timeouts", "System", "Runs", "Longest gap, s", "Errors", "Lost writes"];
  const rows = scenarios.map(({ event, timeouts, system, outcomes }) => [
    ...[event, timeouts, system, String(outcomes.length)],
    cell(spread(outcomes.map(({ seconds }) => seconds))),
    cell(spread(outcomes.map(({ errors }) => errors)), 0),
    String(outcomes.reduce((sum, { lost }) => sum + lost, 0)),
  ]);
  return `${markdown(header, rows)}\n\nGaps and errors are median (min–max). Lost writes are totals.`;
}

function listOption<K extends string>(
  option: "systems" | "events" | "timeouts",
  choices: Record<K, unknown>,
): K[] {
  return args[option].split(",").map((name) => {
    if (Object.hasOwn(choices, name)) return name as K;
    throw new Error(`--${option}: "${name}" is not one of ${Object.keys(choices).join(", ")}`);
  });
}

function countOption(option: "rounds" | "clients"): number {
  if (!/^[1-9]\d*$/.test(args[option])) throw new Error(`--${option} must be a positive integer`);
  return Number(args[option]);
}

async function main(): Promise<void> {
  const clients = countOption("clients");
  const scenarios = listOption("events", events).flatMap((event) =>
    listOption("timeouts", timeoutSets).flatMap((timeouts) =>
      listOption("systems", systems).map(
        (system): Scenario => ({ event, timeouts, system, outcomes: [] }),
      ),
    ),
  );
  const runs = Array.from({ length: countOption("rounds") }, () => scenarios).flat();
  for (const scenario of runs) {
    const name = `${scenario.event}, ${scenario.timeouts}, ${scenario.system}`;
    try {
      const outcome = await measure(scenario, clients);
      scenario.outcomes.push(outcome);
      console.error(`${name}: ${JSON.stringify(outcome)}, load ${loadavg()[0]?.toFixed(1)}`);
    } catch (error) {
      console.error(`${name} failed:`, error);
      process.exitCode = 1;
    }
  }
  console.log(report(scenarios));
}

if (args.help) console.log(usage);
else await main();
