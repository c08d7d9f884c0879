/**
 * Measures several pgpools against the same servers with pgbench. They are warmed up first, and
 * then each round runs all of them: in sub-second time slices or, when they write the same
 * database, one after the other.
 */
import { type Postgres, superuser } from "../cluster/harness/harness.ts";
import { type PgbenchOptions, pgbench } from "./measure.ts";
import type { CaseResult, Sample } from "./table.ts";
import { TimeSlices } from "./time_slices.ts";
import { runUntilCompiled, warmUp } from "./warmup.ts";

export type PairedCase = Pick<PgbenchOptions, "mode" | "script" | "reconnect"> & {
  readonly name: string;
};
export type PairedContender = {
  readonly name: string;
  readonly proxy: { readonly port: number; readonly pid: PgbenchOptions["proxy"] };
  /** Each of them gets the run's number of clients, and compiles its own code. The default is one. */
  readonly workers?: number;
  /** It needs no runs for a just-in-time compiler. */
  readonly hasNoCompiler?: boolean;
  /** The name of the only case that it can run. The default is all. */
  readonly onlyCase?: string;
  /** Only this contender uses it. The default is one for all. */
  readonly database?: string;
};

export async function runPaired(options: {
  readonly cases: readonly PairedCase[];
  readonly contenders: readonly PairedContender[];
  /** The installation whose pgbench is used. */
  readonly server: Postgres;
  readonly rounds: number;
  readonly beforeRound?: () => Promise<void>;
  readonly run: Pick<PgbenchOptions, "clients" | "seconds" | "dir">;
}): Promise<CaseResult[]> {
  const { cases, server } = options;
  const results: CaseResult[] = [];
  for (const { name, ...what } of cases) {
    const contenders = options.contenders.filter(({ onlyCase = name }) => onlyCase === name);
    // A program that is stopped in a write would keep locks that the others wait for.
    const inTurns =
      what.script === undefined || contenders.every(({ database }) => database !== undefined);
    const rounds = new Map<string, Sample[]>();
    const failures = new Map<string, string>();
    const leaveOut = (name: string, error: unknown) => {
      failures.set(name, String(error).slice(0, 300));
      rounds.delete(name);
    };
    const run = (contender: PairedContender, turns?: TimeSlices) => {
      const clients = options.run.clients * (contender.workers ?? 1);
      return measure(contender, server, { ...options.run, ...what, clients, turns });
    };
    // All start their server processes at the same time, for the reason that `open` in cases.ts gives.
    if (inTurns) await Promise.allSettled(contenders.map((contender) => run(contender)));
    for (const contender of contenders) {
      const runOnce = () => run(contender);
      const compilers = contender.hasNoCompiler ? 0 : contender.workers;
      await runUntilCompiled(runOnce, options.run.seconds, compilers)
        .then(() => warmUp(runOnce))
        .catch((error) => leaveOut(contender.name, error));
    }
    for (let round = 0; round < options.rounds; round++) {
      await options.beforeRound?.();
      const order = round % 2 === 0 ? contenders : [...contenders].reverse();
      const present = order.filter(({ name }) => !failures.has(name));
      const turns = inTurns ? new TimeSlices(present.length) : undefined;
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
  { proxy: { pid, port }, database = "test" }: PairedContender,
  server: Postgres,
  options: Omit<PgbenchOptions, "env" | "proxy">,
): Promise<Sample> {
  if (pid === undefined) throw new Error("nothing runs");
  const env = {
    ...{ PGHOST: "127.0.0.1", PGPORT: String(port), PGUSER: superuser },
    ...{ PGDATABASE: database, PGSSLMODE: "disable" },
  };
  return pgbench(server.program("pgbench"), { ...options, env, proxy: pid });
}
