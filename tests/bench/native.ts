/**
 * Compares pgpool with Pgpool-II in native replication, on the same two servers, in paired rounds like bench.ts.
 * Each has a database of its own, and so has the relay, which shows what a proxy can have at best.
 */
import {
  mustRun,
  originalPgpool,
  ourBinary,
  Pgpool,
  Postgres,
  type Program,
  Scope,
} from "../cluster/harness/harness.ts";
import { startRelay } from "./contenders.ts";
import { type PairedCase, type PairedContender, runPaired } from "./paired.ts";
import type { CaseResult } from "./table.ts";

/** pgbench's own TPC-B, at scale 10. */
const tpcb = `\\set aid random(1, 1000000)
\\set bid random(1, 10)
\\set tid random(1, 100)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
END;
`;

const modes = ["simple", "extended"] as const;
export const nativeCases: readonly PairedCase[] = [
  ...modes.map((mode) => ({ name: `native TPC-B ${mode}`, mode, script: tpcb })),
  ...modes.map((mode) => ({ name: `native -S ${mode}`, mode })),
];
const databases = { ours: "ours", "Pgpool-II": "theirs", relay: "relayed" } as const;
export const nativeContenders = Object.keys(databases);

export async function runNative(
  cases: readonly PairedCase[],
  {
    rounds,
    ...run
  }: { readonly rounds: number; readonly clients: number; readonly seconds: number },
): Promise<CaseResult[]> {
  await using scope = new Scope();
  const create = () => Postgres.create(scope, { settings: { autovacuum: "off" } });
  const nodes = [await create(), await create()] as const;
  for (const node of nodes) {
    const options = { env: node.env, deadlineMs: 60_000 };
    for (const database of Object.values(databases)) {
      await mustRun([node.program("createdb"), database], options);
      await mustRun([node.program("pgbench"), "-i", "-q", "-s", "10", database], options);
    }
  }
  const relaying = { tls: false, auth: "trust", clients: run.clients, replicates: true } as const;
  const contenders = [
    await startContender(scope, nodes, "ours", ourBinary()),
    await startContender(scope, nodes, "Pgpool-II", originalPgpool()),
    {
      name: "relay",
      proxy: await startRelay(scope, nodes, "relay", relaying),
      database: databases.relay,
      onlyCase: "native TPC-B simple",
    },
  ];
  const dir = scope.makeDir("work", 0o777);
  const beforeRound = () => vacuum(nodes);
  const [server] = nodes;
  return await runPaired({ cases, contenders, server, rounds, beforeRound, run: { ...run, dir } });
}

/** Each UPDATE of these small tables reads all their dead rows, of which a faster program has left more. */
async function vacuum(nodes: readonly Postgres[]): Promise<void> {
  for (const node of nodes) {
    for (const database of Object.values(databases)) {
      await node.sql("VACUUM FULL ANALYZE pgbench_branches, pgbench_tellers", database);
    }
  }
}

async function startContender(
  scope: Scope,
  nodes: readonly Postgres[],
  name: keyof typeof databases,
  program: Program | undefined,
): Promise<PairedContender> {
  const pgpool = await Pgpool.create(scope, {
    program,
    backends: nodes.map(({ host, port }) => ({ host, port, weight: 1 })),
    config: {
      backend_clustering_mode: "native_replication",
      load_balance_mode: true,
      num_init_children: 32,
      max_pool: 1,
    },
  });
  await pgpool.untilServing();
  return { name, proxy: pgpool, database: databases[name] };
}
