/**
 * Measures several pgpools before the same servers with pgbench. They are warmed up first, and then each
 * round runs all of them: one after the other or, when each has a database of its own, in turns of a fraction
 * of a second.
 */
import { type Pgpool, type Postgres, superuser } from "../cluster/harness.ts";
import { type PgbenchOptions, pgbench } from "./measure.ts";
import type { CaseResult, Sample } from "./table.ts";
import { Turns } from "./turns.ts";
import { runUntilCompiled, warmUp } from "./warming.ts";

export type PairedCase = Pick<PgbenchOptions, "mode" | "script" | "reconnect"> & {
  readonly name: string;
};
export type PairedContender = {
  readonly name: string;
  readonly pgpool: Pgpool;
  /** Its number of clients, if the contenders do not have the same. */
  readonly clients?: number;
  /** Only this contender uses it. The default is one for all. */
  readonly database?: string;
};

export async function runPaired(options: {
  readonly cases: readonly PairedCase[];
  readonly contenders: readonly PairedContender[];
  /** The installation whose pgbench is used. */
  readonly server: Postgres;
  readonly rounds: number;
  readonly run: Pick<PgbenchOptions, "clients" | "seconds" | "dir">;
}): Promise<CaseResult[]> {
  const { cases, contenders, server } = options;
  // A program that is stopped in a transaction would keep locks that the others wait for.
  const inTurns = contenders.every(({ database }) => database !== undefined);
  const results: CaseResult[] = [];
  for (const { name, ...what } of cases) {
    const rounds = new Map<string, Sample[]>();
    const failures = new Map<string, string>();
    const leaveOut = (name: string, error: unknown) => {
      failures.set(name, String(error).slice(0, 300));
      rounds.delete(name);
    };
    const run = (contender: PairedContender, turns?: Turns) => {
      const { clients = options.run.clients } = contender;
      return measure(contender, server, { ...options.run, ...what, clients, turns });
    };
    for (const contender of contenders) {
      const runOnce = () => run(contender);
      await runUntilCompiled(runOnce, options.run.seconds)
        .then(() => warmUp(runOnce))
        .catch((error) => leaveOut(contender.name, error));
    }
    for (let round = 0; round < options.rounds; round++) {
      const order = round % 2 === 0 ? contenders : [...contenders].reverse();
      const present = order.filter(({ name }) => !failures.has(name));
      const turns = inTurns ? new Turns(present.length) : undefined;
      const runOne = async (contender: PairedContender) => {
        try {
          const sample = await run(contender, turns);
          rounds.set(contender.name, [...(rounds.get(contender.name) ?? []), sample]);
        } catch (error) {
          leaveOut(contender.name, error);
        }
      };
      if (inTurns) await Promise.all(present.map(runOne));
      else for (const contender of present) await runOne(contender);
    }
    results.push({ name, rounds, failures });
  }
  return results;
}

async function measure(
  { pgpool, database = "test" }: PairedContender,
  server: Postgres,
  options: Omit<PgbenchOptions, "env" | "proxy">,
): Promise<Sample> {
  const { pid } = pgpool;
  if (pid === undefined) throw new Error("nothing runs");
  const env = {
    ...{ PGHOST: "127.0.0.1", PGPORT: String(pgpool.port), PGUSER: superuser },
    ...{ PGDATABASE: database, PGSSLMODE: "disable" },
  };
  return pgbench(server.program("pgbench"), { ...options, env, proxy: pid });
}
