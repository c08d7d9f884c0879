/**
 * `npm run bench:consistency [-- --seconds N --rounds N --clients N]`: what each `read_consistency` costs
 * reads on a standby, and writes.
 */
import { parseArgs } from "node:util";
import { mustRun, Pgpool, Postgres, Scope } from "../cluster/harness/harness.ts";
import { runPaired } from "./paired.ts";
import { renderReport } from "./table.ts";

const { values: args } = parseArgs({
  options: {
    seconds: { type: "string", default: "4" },
    rounds: { type: "string", default: "5" },
    clients: { type: "string", default: "8" },
  },
});

await using scope = new Scope();
const primary = await Postgres.create(scope);
const standby = await primary.createStandby();
const env = { ...primary.env, PGDATABASE: "test" };
await mustRun([primary.program("pgbench"), "-i", "-q", "-s", "10"], { env, deadlineMs: 60_000 });
await standby.catchUpWith(primary);

const levels = ["session", "global", "strict", "eventual"] as const;
const update = `\\set aid random(1, 1000000)
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
`;
const contenders = await Promise.all(
  levels.map(async (name) => {
    const pgpool = await Pgpool.create(scope, {
      backends: [primary, standby],
      config: { read_consistency: name, backend_weight0: 0, num_init_children: 64 },
    });
    await pgpool.untilServing();
    return { name, proxy: pgpool };
  }),
);
const modes = ["simple", "extended", "prepared"] as const;
const results = await runPaired({
  cases: [
    ...modes.map((mode) => ({ name: `-S ${mode}`, mode })),
    ...modes.map((mode) => ({ name: `UPDATE ${mode}`, mode, script: update })),
  ],
  contenders,
  server: primary,
  rounds: Number(args.rounds),
  run: {
    dir: scope.makeDir("work", 0o777),
    clients: Number(args.clients),
    seconds: Number(args.seconds),
  },
});
console.log(renderReport(results, "eventual", levels));
