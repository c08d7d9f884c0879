/**
 * `npm run bench:patroni` measures how long clients cannot write when Patroni promotes another
 * server. pgpool polls Patroni and the servers; HAProxy checks `/primary` of each member. Both
 * proxy the same servers at the same time, each with its own clients.
 */
import { writeFileSync } from "node:fs";
import { loadavg } from "node:os";
import { join } from "node:path";
import { parseArgs } from "node:util";
import {
  findProgram,
  freePort,
  ourBinary,
  PatroniCluster,
  Pgpool,
  RawClient,
  Scope,
  superuser,
  type Target,
} from "../cluster/harness/harness.ts";
import { WriteLoad } from "../cluster/harness/write_load.ts";
import { cell, markdown, spread } from "./table.ts";

const usage = `usage: npm run bench:patroni -- [options]
  --rounds N    switchovers, and losses by kill -9 (default 5)
  --clients N   writing clients of each proxy (default 4)
  --help        this

Needs dist/pgpool, patroni, etcd and haproxy.`;

const { values: args } = parseArgs({
  options: {
    rounds: { type: "string", default: "5" },
    clients: { type: "string", default: "4" },
    help: { type: "boolean", default: false },
  },
});

type Contender = { readonly name: string; readonly tcp: Target };

async function startPgpool(scope: Scope, cluster: PatroniCluster): Promise<Contender> {
  const endpoints = cluster.members.map(({ restPort }) => `http://127.0.0.1:${restPort}`);
  const config = {
    ...{ cluster_source: "patroni", patroni_endpoints: endpoints.join(",") },
    ...{ health_check_period: 1, health_check_user: superuser, failover_on_backend_error: true },
  };
  const pgpool = await Pgpool.create(scope, { backends: [], config });
  await pgpool.untilServing();
  return { name: "pgpool, `cluster_source`: `patroni`", tcp: pgpool.tcp };
}

/** The example of Patroni with other `checks`. */
async function startHaproxy(
  scope: Scope,
  cluster: PatroniCluster,
  checks: string,
): Promise<Contender> {
  const program = findProgram("haproxy");
  if (program === undefined) throw new Error("haproxy is not installed");
  const port = await freePort();
  const path = join(scope.dir, `haproxy-${port}.cfg`);
  const servers = cluster.members.map(
    ({ name, port: to, restPort }) =>
      `  server ${name} 127.0.0.1:${to} maxconn 100 check port ${restPort}`,
  );
  const lines = [
    ...["global", "  maxconn 100", "defaults", "  mode tcp", "  retries 2"],
    ...[
      "  timeout client 30m",
      "  timeout connect 4s",
      "  timeout server 30m",
      "  timeout check 5s",
    ],
    ...["listen primary", `  bind 127.0.0.1:${port}`, "  option httpchk OPTIONS /primary"],
    "  http-check expect status 200",
    `  default-server ${checks} on-marked-down shutdown-sessions`,
    ...servers,
  ];
  writeFileSync(path, `${lines.join("\n")}\n`);
  const tcp = { host: "127.0.0.1", port };
  const server = scope.start({
    name: "haproxy",
    argv: [program, "-db", "-f", path],
    logPath: `${path}.log`,
  });
  scope.defer(async () => void (await server.stop("SIGTERM"))); // SIGQUIT does not stop HAProxy
  await server.untilReady(async () => {
    await RawClient.session(tcp, { user: superuser, database: "test" }, (client) =>
      client.rows("SELECT 1"),
    );
    return true;
  });
  return { name: `HAProxy, \`${checks}\``, tcp };
}

type Event = "switchover" | "kill -9";

/** Stops the leader. Resolves when all members are running again. */
async function change(cluster: PatroniCluster, event: Event): Promise<void> {
  const leader = await cluster.leader();
  if (event === "switchover") {
    const { members } = await cluster.view();
    const candidate = members.find(({ role }) => role === "sync_standby")?.name;
    await leader.request("POST", "/switchover", { leader: leader.name, candidate });
  } else {
    await leader.kill();
    await cluster.untilHealthy(2);
    leader.start();
  }
  await cluster.untilHealthy(3);
}

async function main(): Promise<number> {
  if (args.help || ourBinary() === undefined) {
    console.log(usage);
    return args.help ? 0 : 1;
  }
  await using scope = new Scope();
  const cluster = await PatroniCluster.create(scope, 3);
  await (await cluster.leader()).sql("CREATE TABLE acked (id int)");
  const contenders = [
    await startPgpool(scope, cluster),
    await startHaproxy(scope, cluster, "inter 3s fall 3 rise 2"),
    await startHaproxy(scope, cluster, "inter 1s fall 1 rise 1"),
  ];
  const pauses = new Map<string, number[]>();
  for (let round = 1; round <= Number(args.rounds); round++) {
    for (const event of ["switchover", "kill -9"] as const) {
      const loads = contenders.map(({ tcp }) => new WriteLoad({ tcp }, Number(args.clients), 5));
      await Promise.all(loads.map((load) => load.untilAcked(100)));
      const since = performance.now();
      await change(cluster, event);
      await Promise.all(loads.map((load) => load.untilAcked(load.acked.length + 100)));
      await Promise.all(loads.map((load) => load.stop()));
      for (const [i, { name }] of contenders.entries()) {
        const seconds = (loads[i]?.longestPauseSince(since) ?? Number.NaN) / 1000;
        const key = `${event} ${name}`;
        pauses.set(key, [...(pauses.get(key) ?? []), seconds]);
        console.error(
          `round ${round}, load ${loadavg()[0]?.toFixed(1)}: ${key}: ${seconds.toFixed(2)} s`,
        );
      }
    }
  }
  const rows = contenders.map(({ name }) => [
    name,
    ...["switchover", "kill -9"].map((event) => cell(spread(pauses.get(`${event} ${name}`) ?? []))),
  ]);
  const title = `### The longest time without a write, in seconds: median (min–max) of ${args.rounds}`;
  console.log(`${title}\n\n${markdown(["", "switchover", "`kill -9`"], rows)}`);
  return 0;
}

process.exitCode = await main();
