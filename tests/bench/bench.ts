/**
 * `npm run bench [-- --only WORDS] [--seconds N] [--rounds N] …` compares pgpool with other poolers
 * on one machine. In each round all programs run in time slices (time_slices.ts), or sequentially
 * if that is impossible. Only values of the same round are divided, as a slow minute of the machine
 * slows all of them. So absolute rates are not printed. Without a choice of cases and programs it
 * runs those of the targets (targets.ts). With `--functions` the costs of single functions are
 * printed too (functions.ts).
 */
import { parseArgs } from "node:util";
import { mustRun, Postgres, Scope } from "../cluster/harness/harness.ts";
import { allCases, type BenchContext, type Case, copyFile } from "./cases.ts";
import {
  benchRole,
  type Contender,
  type ContenderName,
  contenderNames,
  installed,
  startContender,
} from "./contenders.ts";
import { nativeCases, nativeContenders, runNative } from "./native.ts";
import { type CaseResult, renderReport, type Sample } from "./table.ts";
import { contendersFor, renderTargets } from "./targets.ts";
import { TimeSlices } from "./time_slices.ts";
import { warmUp } from "./warmup.ts";

/** They run the cases that no aim is about. */
const usual: readonly ContenderName[] = ["direct", "ours", "PgBouncer", "Pgpool-II"];
const replicating: readonly ContenderName[] = ["ours", "Pgpool-II"];

const usage = `usage: npm run bench -- [options]
  --only WORDS       the cases whose name holds one of these (comma-separated) words
                     (default: those that the aims are about)
  --all              all cases
  --except WORDS     not the cases whose name holds one of these
  --seconds N        length of one pgbench run (default 4)
  --rounds N         paired rounds (default 5)
  --copy-mb N        size of the COPY cases (default 1024)
  --copy-rounds N    their rounds, and those of the million rows (default: as --rounds)
  --idle N           clients of the idle case (default 500)
  --contenders LIST  who runs, of ${contenderNames.join(", ")}
                     (default: those that the aims compare; in other cases ${usual.join(", ")})
  --subject NAME     whom the ratios are about (default ours)
  --functions        what codec and routing cost, by mitata, in place of all this
  --list             print the names of the cases`;

const { values: args } = parseArgs({
  options: {
    only: { type: "string", default: "" },
    except: { type: "string", default: "" },
    seconds: { type: "string", default: "4" },
    rounds: { type: "string", default: "5" },
    "copy-mb": { type: "string", default: "1024" },
    "copy-rounds": { type: "string" },
    idle: { type: "string", default: "500" },
    contenders: { type: "string" },
    all: { type: "boolean", default: false },
    subject: { type: "string", default: "ours" },
    functions: { type: "boolean", default: false },
    list: { type: "boolean", default: false },
    help: { type: "boolean", default: false },
  },
});

const words = (text: string) => text.split(",").filter((word) => word.length > 0);

async function main(): Promise<number> {
  if (args.functions) {
    await import("./functions.ts");
    return 0;
  }
  const cases = allCases(Number(args.idle)).filter(isWanted);
  const native = nativeCases.filter(isWanted);
  if (args.help || args.list) {
    console.log(args.help ? usage : [...cases, ...native].map(({ name }) => name).join("\n"));
    return 0;
  }
  const takesPart = (name: ContenderName) =>
    cases.some((one) => runs(name, one)) ||
    (native.length > 0 &&
      nativeContenders.includes(name) &&
      (args.contenders?.includes(name) ?? true));
  const chosen = installed().filter(takesPart);
  if (!chosen.some((name) => name === args.subject)) {
    console.error(`${args.subject} is not there to be measured: npm run build makes dist/pgpool`);
    return 1;
  }
  const results = cases.length > 0 ? await runCases(cases, chosen) : [];
  if (native.length > 0 && replicating.every((name) => chosen.includes(name))) {
    progress("native replication");
    const run = { rounds: Number(args.rounds), seconds: Number(args.seconds), clients: 8 };
    results.push(...(await runNative(native, run)));
  }
  console.log(renderReport(results, args.subject, chosen));
  console.log(`\n${renderTargets(results)}`);
  return 0;
}

async function runCases(
  cases: readonly Case[],
  chosen: readonly ContenderName[],
): Promise<CaseResult[]> {
  await using scope = new Scope();
  const context = await prepare(scope, cases, chosen);
  const results: CaseResult[] = [];
  for (const group of bySetting(cases)) results.push(...(await runGroup(group, chosen, context)));
  return results;
}

function isWanted({ name }: Pick<Case, "name">): boolean {
  if (holdsOne(name, words(args.except))) return false;
  if (args.only !== "") return holdsOne(name, words(args.only));
  return args.all || args.list || contendersFor(name).size > 0;
}

/** Whether this program takes part in the case. */
function runs(contender: ContenderName, { name, direct }: Case): boolean {
  if (contender === "direct" && !direct) return false;
  if (args.contenders !== undefined) return words(args.contenders).includes(contender);
  const compared = contendersFor(name);
  return compared.size > 0 ? compared.has(contender) : usual.includes(contender);
}

const holdsOne = (name: string, wanted: readonly string[]) =>
  wanted.some((word) => name.includes(word));

/** A server with pgbench's tables at scale 10 and, where a case needs it, the table to copy. */
async function prepare(
  scope: Scope,
  cases: readonly Case[],
  chosen: readonly ContenderName[],
): Promise<BenchContext> {
  progress("preparing PostgreSQL");
  const settings = { max_connections: 1200, shared_buffers: "512MB", max_wal_size: "8GB" };
  const backend = await Postgres.create(scope, {
    databases: ["bench"],
    settings,
    hba: [
      `host all ${benchRole["scram-sha-256"]} 127.0.0.1/32 scram-sha-256`,
      "host all all 127.0.0.1/32 trust",
    ],
  });
  for (const role of [benchRole.trust, benchRole["scram-sha-256"]]) {
    await backend.sql(
      `CREATE ROLE ${role} SUPERUSER LOGIN PASSWORD '${benchRole.password}'`,
      "bench",
    );
  }
  await mustRun([backend.program("pgbench"), "-i", "-q", "-s", "10"], {
    env: { ...backend.env, PGDATABASE: "bench" },
  });
  const needsStandby = chosen.some((name) => name.endsWith("with a standby"));
  const context: BenchContext = {
    backend,
    standby: needsStandby ? await backend.createStandby(settings) : undefined,
    dir: scope.makeDir("work", 0o777),
    seconds: Number(args.seconds),
    copyMb: Number(args["copy-mb"]),
    idleClients: Number(args.idle),
  };
  if (cases.some(({ name }) => name.includes("copy"))) await prepareCopy(context);
  return context;
}

/** Rows of a kilobyte, 1024 to the megabyte. */
async function prepareCopy(context: BenchContext): Promise<void> {
  const { backend, copyMb } = context;
  await backend.sql("CREATE UNLOGGED TABLE big (id int, payload text)", "bench");
  await backend.sql("CREATE UNLOGGED TABLE big_in (id int, payload text)", "bench");
  await backend.sql("ALTER TABLE big ALTER payload SET STORAGE plain", "bench");
  const series = `generate_series(100000001, 100000000 + ${copyMb} * 1024)`;
  await backend.sql(`INSERT INTO big SELECT i, repeat('x', 1013) FROM ${series} i`, "bench");
  await backend.sql(`COPY big TO '${copyFile(context)}'`, "bench");
}

/** Cases of one setting share their proxies, which live as long as the group. */
function bySetting(cases: readonly Case[]): Case[][] {
  const groups = new Map<string, Case[]>();
  for (const one of cases) {
    const key = one.fresh ? one.name : JSON.stringify(one.setting);
    groups.set(key, [...(groups.get(key) ?? []), one]);
  }
  return [...groups.values()];
}

async function runGroup(
  group: readonly Case[],
  chosen: readonly ContenderName[],
  context: BenchContext,
): Promise<CaseResult[]> {
  const [first] = group;
  if (first === undefined) return [];
  const names = chosen.filter((name) => group.some((one) => runs(name, one)));
  await using scope = new Scope();
  const contenders: Contender[] = [];
  const absent = new Map<string, string>();
  for (const name of names) {
    progress(`starting ${name}: ${first.fresh ? first.name : JSON.stringify(first.setting)}`);
    try {
      contenders.push(await startContender(scope, context, name, first.setting));
    } catch (error) {
      absent.set(name, firstLine(error));
    }
  }
  const results: CaseResult[] = [];
  for (const one of group) {
    const taking = contenders.filter(({ name }) => runs(name, one));
    results.push(await runCase(one, taking, absent, context));
  }
  return results;
}

async function runCase(
  one: Case,
  contenders: readonly Contender[],
  absent: ReadonlyMap<string, string>,
  context: BenchContext,
): Promise<CaseResult> {
  const rounds = new Map<string, Sample[]>();
  const failures = new Map(absent);
  // Transfers cannot work in turns, so their rounds differ more.
  const wanted = (one.inTurns ? undefined : args["copy-rounds"]) ?? args.rounds;
  const count = one.fresh ? 1 : Number(wanted);
  await Promise.allSettled(contenders.map((contender) => one.open?.(contender, context))); // `age` meets the same error
  for (const contender of one.fresh ? [] : contenders) {
    progress(`${one.name}: warming ${contender.name} up`);
    try {
      await one.age?.(contender, context);
      await warmUp(() => one.run(contender, context));
    } catch (error) {
      failures.set(contender.name, firstLine(error));
    }
  }
  for (let round = 0; round < count; round++) {
    progress(`${one.name}: round ${round + 1} of ${count}`);
    const present = rotated(contenders, round).filter(({ name }) => !failures.has(name));
    const turns = new TimeSlices(present.length, one.pace);
    const runOne = async (contender: Contender) => {
      try {
        const sample = await one.run(contender, one.inTurns ? { ...context, turns } : context);
        rounds.set(contender.name, [...(rounds.get(contender.name) ?? []), sample]);
      } catch (error) {
        // A program with fewer rounds than the others cannot be compared, so it leaves this case.
        failures.set(contender.name, firstLine(error));
        rounds.delete(contender.name);
      }
    };
    if (one.inTurns) await Promise.all(present.map(runOne));
    else for (const contender of present) await runOne(contender);
  }
  return { name: one.name, rounds, failures };
}

function rotated<T>(items: readonly T[], by: number): T[] {
  const start = items.length === 0 ? 0 : by % items.length;
  return [...items.slice(start), ...items.slice(0, start)];
}

function firstLine(error: unknown): string {
  const text = error instanceof Error ? error.message : String(error);
  return text.split("\n").slice(0, 3).join(" ").slice(0, 300);
}

/** Writes to stderr, so that stdout has only the table. */
function progress(text: string): void {
  console.error(`${new Date().toISOString().slice(11, 19)} ${text}`);
}

process.exit(await main());
