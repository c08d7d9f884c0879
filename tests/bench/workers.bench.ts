/**
 * `npm run bench:workers [-- --seconds N --rounds N --clients N]`: processor time and memory of one pgpool
 * with 1, 2 and 4 `workers`. Each worker has the same number of clients, as the cost of a query falls with
 * the number of messages that a worker finds when it wakes up.
 */
import { parseArgs } from "node:util";
import { mustRun, Pgpool, Postgres, Scope } from "../cluster/harness.ts";
import { memoryMb } from "./measure.ts";
import { type PairedCase, runPaired } from "./paired.ts";
import { absolute, type CaseResult, cell, renderReport } from "./table.ts";

const { values: args } = parseArgs({
  options: {
    seconds: { type: "string", default: "4" },
    rounds: { type: "string", default: "5" },
    clients: { type: "string", default: "8" },
  },
});

await using scope = new Scope();
const server = await Postgres.create(scope);
const env = { ...server.env, PGDATABASE: "test" };
await mustRun([server.program("pgbench"), "-i", "-q", "-s", "10"], { env, deadlineMs: 60_000 });

const contenders = await Promise.all(
  [1, 2, 4].map(async (workers) => {
    const pgpool = await Pgpool.create(scope, {
      backends: [server],
      config: { workers, num_init_children: 64 },
    });
    await pgpool.untilServing();
    return { name: `${workers}`, proxy: pgpool, workers };
  }),
);
for (const { name, proxy } of contenders) {
  console.log(`workers = ${name}: ${memoryMb(proxy.pid).toFixed(0)} MB before the first round`);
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
const results: CaseResult[] = [];
for (const one of cases) {
  const rounds = Number(args.rounds);
  for (const result of await runPaired({ cases: [one], contenders, server, rounds, run })) {
    const costs = contenders.map(
      ({ name }) => `${name}: ${cell(absolute(result, "cpuUs", name), 1)}`,
    );
    console.log(`${one.name}: µs of processor time a transaction, by workers: ${costs.join(", ")}`);
    results.push(result);
  }
}
console.log(
  renderReport(
    results,
    "1",
    contenders.map(({ name }) => name),
  ),
);
