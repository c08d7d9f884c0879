/**
 * `npm run bench:host_loss` drops all packets of one of three hosts, and measures how long writes stop.
 * Each host is a network namespace with PostgreSQL, pgpool and optionally etcd.
 */
import { appendFileSync, cpSync, writeFileSync } from "node:fs";
import { loadavg } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { EtcdMembers } from "../cluster/harness/etcd.ts";
import {
  canCreateNetworks,
  eventually,
  mustRun,
  ourBinary,
  Postgres,
  Scope,
  superuser,
  TestNetwork,
} from "../cluster/harness/harness.ts";
import { WriteLoad } from "../cluster/harness/write_load.ts";
import { cell, markdown, spread } from "./table.ts";

const usage = `usage: npm run bench:host_loss -- [options]
  --rounds N    runs of each scenario (default 3)
  --only REGEX  only the scenarios whose name matches
  --logs        print the logs of pgpool
  --help        print this help

Requires dist/pgpool, etcd, root and network namespaces.`;

const { values: args } = parseArgs({
  options: {
    rounds: { type: "string", default: "3" },
    only: { type: "string", default: "" },
    logs: { type: "boolean", default: false },
    help: { type: "boolean", default: false },
  },
});

const HOSTS = [0, 1, 2] as const;
/** Host 0 runs the primary. Host 2 is never lost, and its pgpool serves the clients. */
const LOSSES = [
  { name: "primary and leader", lost: 0, leader: 0 },
  { name: "primary", lost: 0, leader: 1 },
  { name: "standby and leader", lost: 1, leader: 1 },
  { name: "standby", lost: 1, leader: 0 },
] as const;
const CLIENT_HOST = 2;
const PORT = 9999;
const CLIENTS = 4;
const THINK_TIME_MS = 20;
const WARM_UP_MS = 3000;
/** Writes can block again while a standby reconnects. */
const COOL_DOWN_MS = 5000;
const DEADLINE_MS = 90_000;

const scenarios = (["etcd", "watchdog"] as const)
  .flatMap((store) => LOSSES.map((loss) => ({ ...loss, store, name: `${store}: ${loss.name}` })))
  .filter(({ name }) => new RegExp(args.only).test(name));

type Scenario = (typeof scenarios)[number];
type Outcome = { readonly seconds: number; readonly errors: number; readonly lost: number };

async function createServers(scope: Scope, network: TestNetwork) {
  const settings = { shared_buffers: "16MB", wal_log_hints: "on" };
  const hba = ["host all all samenet trust", "host replication all samenet trust"];
  const primary = await Postgres.create(scope, { networkHost: network.host(0), settings, hba });
  await primary.sql("CREATE TABLE acked (id int)");
  return [
    primary,
    await primary.createStandby(settings, network.host(1)),
    await primary.createStandby(settings, network.host(2)),
  ] as const;
}

/** Resolves to the processes once `scenario.leader` has recorded both synchronous standbys. */
async function startPgpools(
  scope: Scope,
  network: TestNetwork,
  servers: readonly Postgres[],
  scenario: Scenario,
) {
  const binary = ourBinary()?.path ?? "";
  const init = ["init", "--failover"];
  init.push(`--pgpools=${network.hosts.map(({ address }) => address).join()}`);
  if (scenario.store === "etcd")
    init.push(`--etcd=${(await EtcdMembers.start(scope, network)).endpoints}`);
  const urls = servers.map(({ host, port }) => `postgres://${superuser}@${host}:${port}/test`);
  const template = scope.makeDir("conf");
  await mustRun([binary, ...init, "-d", template, ...urls]);
  // Without a password, init admits only local clients.
  writeFileSync(join(template, "pool_hba.conf"), "host all all all trust\n");
  const start = (id: number) => {
    const dir = scope.makeDir(`pgpool${id}`);
    cpSync(template, dir, { recursive: true });
    // The namespaces share /tmp.
    const sockets = `pcp_socket_dir = '${dir}'\nwd_ipc_socket_dir = '${dir}'\n`;
    const priority = `wd_priority = ${id === scenario.leader ? 2 : 1}\n`;
    appendFileSync(join(dir, "pgpool.conf"), sockets + priority);
    const serve = [binary, "serve", "-f", join(dir, "pgpool.conf")];
    const [program = binary, ...rest] = [...network.host(id).execPrefix, ...serve];
    const logPath = join(dir, "pgpool.log");
    return scope.start({ name: `pgpool${id}`, argv: [program, ...rest], logPath });
  };
  const leader = start(scenario.leader);
  const logged = (pgpool: typeof leader, text: RegExp) =>
    eventually(
      () => pgpool.log(),
      (log) => text.test(log),
      { deadlineMs: DEADLINE_MS, what: `the log message ${text}` },
    );
  await logged(leader, /to \[LEADER\]/);
  const others = HOSTS.filter((id) => id !== scenario.leader).map(start);
  await logged(leader, /on timeline 1: \w+, \w+/);
  for (const pgpool of others) await logged(pgpool, /successfully started/);
  return [leader, ...others];
}

async function measure(scenario: Scenario): Promise<Outcome> {
  await using scope = new Scope();
  const network = await TestNetwork.create(scope, HOSTS.length);
  const servers = await createServers(scope, network);
  const pgpools = await startPgpools(scope, network, servers, scenario);
  const tcp = { host: network.host(CLIENT_HOST).address, port: PORT };
  const load = new WriteLoad({ tcp }, CLIENTS, THINK_TIME_MS);
  await load.untilAcked(100);
  // The result depends on when the loss occurs within the one-second polling cycles.
  await delay(WARM_UP_MS + Math.random() * 1000);

  const since = performance.now();
  if (args.logs) console.error(`${new Date().toISOString()} host ${scenario.lost} is lost`);
  await network.isolate(scenario.lost);
  try {
    await delay(1000); // for responses in transit
    await load.untilAcked(load.acked.length + 100, DEADLINE_MS);
    await delay(COOL_DOWN_MS);
    await load.untilAcked(load.acked.length + 100, DEADLINE_MS);
  } finally {
    if (args.logs) for (const pgpool of pgpools) console.error(pgpool.log());
    await load.stop();
  }

  const primary = servers.find(({ port }) => port === load.takers.at(-1));
  const rows = (await primary?.sql("SELECT id FROM acked")) ?? [];
  await network.rejoin(scenario.lost);
  return {
    seconds: Math.round(load.longestPauseSince(since)) / 1000,
    errors: load.failures.length,
    lost: load.compare(rows.map(({ id }) => Number(id))).missing.length,
  };
}

async function main(): Promise<number> {
  if (args.help || ourBinary() === undefined || !canCreateNetworks()) {
    console.log(usage);
    return args.help ? 0 : 1;
  }
  const rows: string[][] = [];
  for (const scenario of scenarios) {
    const outcomes: Outcome[] = [];
    while (outcomes.length < Number(args.rounds)) {
      const outcome = await measure(scenario);
      outcomes.push(outcome);
      const load = loadavg()[0]?.toFixed(1);
      console.error(`${scenario.name}: ${JSON.stringify(outcome)}, load average ${load}`);
    }
    const figures = (["seconds", "errors", "lost"] as const).map((key) =>
      cell(spread(outcomes.map((outcome) => outcome[key]))),
    );
    rows.push([scenario.name, ...figures]);
  }
  console.log(markdown(["Lost host", "Interruption, s", "Client errors", "Lost writes"], rows));
  return 0;
}

process.exit(await main());
