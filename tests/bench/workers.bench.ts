/**
 * `npm run bench:workers [-- --seconds N --rounds N --clients N]`: CPU time and memory of one
 * pgpool with 1, 2 and 4 `workers`. Each worker has the same number of clients, as the cost of a
 * query falls with the number of messages that a worker finds when it wakes up. As many processes
 * of PgBouncer on one port show what several processes cost on this machine.
 */
import { parseArgs } from "node:util";
import {
  defaultChecks,
  freePort,
  mustRun,
  Pgbouncer,
  Pgpool,
  Postgres,
  Scope,
} from "../cluster/harness/harness.ts";
import { memoryMb } from "./measure.ts";
import { type PairedCase, type PairedContender, runPaired } from "./paired.ts";
import { absolute, cell, type Metric, markdown, ratios } from "./table.ts";

const { values: args } = parseArgs({
  options: {
    seconds: { type: "string", default: "4" },
    rounds: { type: "string", default: "5" },
    clients: { type: "string", default: "8" },
  },
});

await using scope = new Scope();
const server = await Postgres.create(scope, { settings: { max_connections: 400 } });
const env = { ...server.env, PGDATABASE: "test" };
await mustRun([server.program("pgbench"), "-i", "-q", "-s", "10"], { env, deadlineMs: 60_000 });

const counts = [1, 2, 4];
const contenders: PairedContender[] = [];
for (const workers of counts) {
  const pgpool = await Pgpool.create(scope, {
    backends: [server],
    config: { ...defaultChecks, workers, num_init_children: 64 },
  });
  await pgpool.untilServing();
  console.log(`workers = ${workers}: ${memoryMb(pgpool.pid).toFixed(0)} MB before the first round`);
  const port = await freePort();
  const options = { backend: server, port, settings: { so_reuseport: 1 } };
  const bouncers = Array.from({ length: workers }, () => Pgbouncer.create(scope, options));
  const pid = (await Promise.all(bouncers)).map(({ pid }) => pid);
  contenders.push(
    { name: `ours ${workers}`, proxy: pgpool, workers },
    { name: `PgBouncer ${workers}`, proxy: { port, pid }, workers, hasNoCompiler: true },
  );
}
/** The log-ins come first, so that their code is not compiled during the rounds of the queries. */
const cases: readonly PairedCase[] = [
  { name: "-S simple, a new connection each", mode: "simple", reconnect: true },
  { name: "-S simple", mode: "simple" },
  { name: "-S prepared", mode: "prepared" },
];
const run = {
  dir: scope.makeDir("work", 0o777),
  clients: Number(args.clients),
  seconds: Number(args.seconds),
};
for (const one of cases) {
  const rounds = Number(args.rounds);
  for (const result of await runPaired({ cases: [one], contenders, server, rounds, run })) {
    const row = (title: string, textFor: (count: number) => string) => [
      title,
      ...counts.map(textFor),
    ];
    const costs = (name: string) =>
      row(`${name}, µs`, (count) => cell(absolute(result, "cpuUs", `${name} ${count}`), 1));
    const toBouncer = (title: string, metric: Metric) =>
      row(title, (count) => cell(ratios(result, metric, `ours ${count}`, `PgBouncer ${count}`)));
    const rows = [
      costs("ours"),
      costs("PgBouncer"),
      toBouncer("processor time to PgBouncer", "cpuUs"),
      toBouncer("throughput to PgBouncer", "rate"),
    ];
    console.log(`\n${markdown([`${one.name}, by processes`, ...counts.map(String)], rows)}`);
    for (const [name, why] of result.failures) console.log(`${name} has failed: ${why}`);
  }
}
