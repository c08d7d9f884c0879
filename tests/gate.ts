/**
 * The gate every change passes: `bun tests/gate.ts ok|cluster|interop|workers|all [filter…]`, the
 * filters being parts of test file names. Prints a line for each step and, last of all, the totals.
 *
 *
 *   ok       format, lint, types, unit tests, fuzz smoke: under a minute
 *   cluster  build, then the tests with real PostgreSQL servers
 *   interop  build, then the tests with real clients
 *   workers  build, then most fault tests and some generated conversations with four workers
 *   all      ok, build, Deno's check of the sources, runtime checks, workers, cluster and interop
 *
 *  A file of cluster, interop or workers that fails runs once more, alone, and counts as passed if
 *  it passes then. The summary names it: it needs a fix (docs/developing/testing.md).
 *
 *  The files that took longest by tests/durations.json start first. DURATIONS=write records them
 *  again.
 *
 *  With CI=true a skipped test is a failure: there everything must be installed.
 */
import { execFileSync, spawn } from "node:child_process";
import {
  accessSync,
  chmodSync,
  constants,
  existsSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statfsSync,
  writeFileSync,
} from "node:fs";
import { tmpdir, totalmem } from "node:os";
import { delimiter, join } from "node:path";
import {
  afterRetry,
  failure,
  readReport,
  retryableFiles,
  type StepResult,
  type Tally,
  totals,
} from "./report.ts";

type Step = {
  readonly name: string;
  readonly run: () => Promise<StepResult>;
  /** Runs files that have failed once more. Without it a failure is final. */
  readonly again?: (files: readonly string[]) => Promise<StepResult>;
};

/** One step, or several sequences of steps that run at the same time. */
type Fixture = Step | readonly (readonly Step[])[];

const root = join(import.meta.dirname, "..");
const bin = join(root, "node_modules/.bin");
const { CI, DURATIONS, PATH = "" } = process.env;
const { PGPOOL_TEST_CONDA, PGPOOL_TEST_CONTAINERS, PGPOOL_TEST_NETWORKS } = process.env;
/** Set by CI when the machine cannot run containers. Their tests are skipped, and the summary says so. */
const withoutContainers = PGPOOL_TEST_CONTAINERS === "none";
/** The same for network namespaces, which need root. */
const withoutNetworks = PGPOOL_TEST_NETWORKS === "none";
const mustNotSkip = CI === "true";
type Pace = {
  /** The default time limit of a test. */
  readonly seconds: number;
  /** The number of files that run at the same time. */
  readonly files: number;
  /** Further options of `bun test`. */
  readonly options?: readonly string[];
  /** Whether the output is shown only at the end, so that it does not mix with that of other steps. */
  readonly isHeldBack?: boolean;
  readonly env?: Environment;
};
/** Bun's threads for its best code and for marking garbage would take their time from other tests. */
const fewerThreads: Environment = {
  BUN_JSC_thresholdForFTLOptimizeAfterWarmUp: "2000000",
  BUN_JSC_numberOfGCMarkers: "1",
};
/** Most programs of the tests end before compiled code would repay its cost. So Bun compiles only code under load. */
const lateCompilation: Environment = {
  ...fewerThreads,
  BUN_JSC_thresholdForJITAfterWarmUp: "2000",
  BUN_JSC_thresholdForOptimizeSoon: "20000",
  BUN_JSC_thresholdForOptimizeAfterWarmUp: "20000",
  BUN_JSC_thresholdForOptimizeAfterLongWarmUp: "20000",
  BUN_JSC_useOMGJIT: "0",
  BUN_JSC_useWarmUpMarkedBlocks: "0", // it prepares memory that short programs never use
};
const timings = "--timings=tests/durations.json";
const longestFirst = [timings, ...(DURATIONS === "write" ? ["--update-timings"] : [])];
/** Files share their modules, which are then loaded and compiled only once in each process. */
const sharingModules = ["--no-isolate", ...longestFirst];
const computing: Pace = {
  seconds: 60,
  files: 2,
  options: ["--preload=./tests/seed.ts", ...sharingModules],
  env: fewerThreads,
};
/** Tests that start servers mostly wait for them. */
const serving: Pace = { seconds: 300, files: 3, options: sharingModules, env: lateCompilation };
/** For files that run one by one beside others. */
const beside: Pace = { seconds: 300, files: 1, isHeldBack: true };

/** A unit test that replaces functions, clocks or variables gets globals and modules of its own. */
const needsIsolation = (file: string): boolean =>
  /\b(spyOn|useFakeTimers|setSystemTime|mock\.module|process\.env\[)/.test(textOf(file));
/**
 * These files mostly wait for elections and heartbeats, and would leave a core idle in the place of another
 * file. With filters they may be all that runs, and are not set apart.
 */
const mostlyWaits = (file: string): boolean =>
  filters.length === 0 && /watchdog|wd_cli|etcd|patroni/.test(file);

type Environment = Readonly<Record<string, string>>;
/** All tests use epoll. These run again with each other kind of socket. */
const socketTests = ["protocol", "faults_client"].map(
  (name) => `tests/cluster/protocol/${name}.test.ts`,
);
const otherSockets: readonly { readonly name: string; readonly env: Environment }[] = [
  { name: "Bun's sockets", env: { PGPOOL_TEST_TRANSPORT: "bun" } },
];
/** These run again with four workers. With faults_client that would take twice as long. */
const workerTests = ["faults_backend", "faults_routing", "faults_service", "pipelines"].map(
  (name) => `tests/cluster/protocol/${name}.test.ts`,
);
/** Their durations are not recorded. */
const withFourWorkers = (files: readonly string[]) =>
  bunTest(files, {
    ...serving,
    files: 2,
    options: [timings],
    env: { ...lateCompilation, PGPOOL_TEST_WORKERS: "4", FC_RUNS: "40" },
  });
const [target = "ok", ...filters] = process.argv.slice(2);

async function main(): Promise<number> {
  installMissing();
  shareFolders();
  const steps = stepsOf(target);
  if (steps !== undefined) return await runAll(steps);
  console.error("usage: gate.ts ok|cluster|interop|workers|all [part of a test file's name]...");
  return 2;
}

/** Tests make and remove thousands of files for each server, which costs less in memory than on a disk. */
function chooseScratch(): string {
  const memory = "/dev/shm";
  const neededBytes = 6 * 2 ** 30;
  const probe = join(memory, `pgpool-probe-${process.pid}`);
  try {
    const { bavail, bsize } = statfsSync(memory);
    const limit = process.constrainedMemory() || Number.POSITIVE_INFINITY;
    if (Math.min(bavail * bsize, totalmem() / 2, limit / 2) < neededBytes) return tmpdir();
    writeFileSync(probe, "", { mode: 0o755 });
    accessSync(probe, constants.X_OK);
    return memory;
  } catch {
    return tmpdir(); // it is missing, or programs may not run from it
  } finally {
    rmSync(probe, { force: true });
  }
}

/**
 * Tells all test files where to make their directories, and gives them one folder for what initdb makes
 * (tests/cluster/harness/data_templates.ts).
 */
function shareFolders(): void {
  const { PGPOOL_TEST_SCRATCH = chooseScratch() } = process.env;
  const folder = mkdtempSync(join(PGPOOL_TEST_SCRATCH, "pgpool-templates-"));
  chmodSync(folder, 0o755); // the servers may run as another user
  Object.assign(process.env, { PGPOOL_TEST_SCRATCH, PGPOOL_TEST_TEMPLATES: folder });
  process.once("exit", () => rmSync(folder, { recursive: true, force: true, maxRetries: 20 }));
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.once(signal, () => process.exit(1));
}

/** Installs packages that package.json has and node_modules lacks, as after a change by others. */
function installMissing(): void {
  const { dependencies, devDependencies } = JSON.parse(
    readFileSync(join(root, "package.json"), "utf8"),
  ) as { readonly dependencies: object; readonly devDependencies: object };
  const isMissing = (name: string) => !existsSync(join(root, "node_modules", name));
  if (!Object.keys({ ...dependencies, ...devDependencies }).some(isMissing)) return;
  const argv = ["install", "--no-audit", "--no-fund", "--no-save"];
  execFileSync("npm", argv, { cwd: root, stdio: "inherit" });
}

function stepsOf(name: string): Fixture[] | undefined {
  const checks = [
    [
      tool("format and lint", ["biome", "check", "."]),
      tool("types of the dashboard", ["tsc", "-p", "pcp/http/page"]),
      tool("fuzz smoke", ["bun", "tests/fuzz/fuzz.ts", "smoke"]),
    ],
    [tool("types", ["tsc", "-p", "."])],
  ];
  const isUnit = (folder: string) => !["cluster", "interop", "runtime"].includes(folder);
  const unit = tests("unit", isUnit, computing, needsIsolation);
  const build = tool("build", ["bun", "build.ts"]);
  const runtime = tests("runtime", (folder) => folder === "runtime", beside);
  const sockets = otherSockets.map(({ name, env }) => ({
    name: `cluster, by ${name}`,
    run: () => bunTest(socketTests, { ...beside, env }),
  }));
  const workers = {
    name: "cluster, with four workers",
    run: () => withFourWorkers(workerTests),
    again: withFourWorkers,
  };
  // The files of several folders form one run, so that no core waits for the last file of each.
  const withServers = (...folders: readonly string[]) => ({
    ...tests(folders.join(" and "), (folder) => folders.includes(folder), serving, mostlyWaits),
    again: (files: readonly string[]) => bunTest(files, serving),
  });
  switch (name) {
    case "ok":
      return [checks, unit];
    case "cluster":
    case "interop":
      return [build, withServers(name)];
    case "workers":
      return [build, workers];
    case "all": {
      const last = withServers("cluster", "interop");
      return [[...checks, [denoCheck()]], unit, build, [[runtime], sockets, [workers]], last];
    }
    default:
      return undefined;
  }
}

type Done = { readonly step: Step; readonly result: StepResult; readonly ms: number };

async function runInTurn(steps: readonly Step[]): Promise<Done[]> {
  const done: Done[] = [];
  for (const step of steps) {
    console.log(`… ${step.name}`);
    const start = performance.now();
    const result = await step.run();
    done.push({ step, result, ms: performance.now() - start });
  }
  return done;
}

async function runAll(todo: readonly Fixture[]): Promise<number> {
  const sum = { passed: 0, failed: 0, skipped: 0 };
  const lines: string[] = [];
  const conclude = async ({ step, result: first, ms }: Done): Promise<void> => {
    const start = performance.now();
    const result = await steadied(step, first);
    const seconds = ((ms + performance.now() - start) / 1000).toFixed(1);
    const mark = result.failed > 0 ? "✗" : "✓";
    const line = `${mark} ${step.name}: ${totals(result)} (${seconds} s)`;
    const notes = result.notes.map((note) => `    ${note}`);
    for (const text of [line, ...notes]) console.log(text);
    lines.push(line, ...notes);
    sum.passed += result.passed;
    sum.failed += result.failed;
    sum.skipped += result.skipped;
  };
  for (const fixture of todo) {
    const sequences = "run" in fixture ? [[fixture]] : fixture;
    const done = (await Promise.all(sequences.map(runInTurn))).flat();
    for (const each of done) await conclude(each);
    // Tests of an old binary would show nothing about the current source.
    if (done.some(({ step, result }) => step.name === "build" && result.failed > 0)) break;
  }
  const refused = mustNotSkip && sum.skipped > 0;
  console.log(["", "Summary", ...lines].join("\n"));
  if (refused) console.log("CI=true allows no skipped tests");
  if (withoutContainers) {
    console.log("left out: tests/cluster/container*.test.ts, as no container can run here");
  }
  if (withoutNetworks) {
    console.log("left out: tests/*/netns_*.test.ts, as no network namespace can be made here");
  }
  if (PGPOOL_TEST_CONDA === "none") {
    console.log(
      "left out: tests with the newest and the oldest PostgreSQL, as nothing can get them from conda-forge",
    );
  }
  console.log(totals(sum));
  return sum.failed > 0 || refused ? 1 : 0;
}

/** Runs a command that passes or fails as a whole, and shows its output when it fails. */
function tool(name: string, argv: readonly [string, ...string[]], minutes = 5): Step {
  return {
    name,
    run: async () => {
      const { ok, output } = await execute(argv, { show: false, minutes });
      if (!ok) console.log(output);
      if (!ok) return failure(`what ${argv[0]} found stands above`);
      return { passed: 1, failed: 0, skipped: 0, notes: [], failing: new Map() };
    },
  };
}

/**
 * All test files in the wanted folders under tests/, so that no new folder is forgotten. Those that are set
 * apart run one by one beside the others.
 */
function tests(
  name: string,
  wanted: (folder: string) => boolean,
  pace: Pace,
  isApart: (file: string) => boolean = () => false,
): Step {
  return {
    name,
    run: async () => {
      const files = testFiles("tests")
        .filter((file) => wanted(file.split("/")[1] ?? ""))
        .filter((file) => !withoutContainers || !file.includes("/container"))
        .filter((file) => !withoutNetworks || !file.includes("/netns_"))
        .filter((file) => filters.length === 0 || filters.some((part) => file.includes(part)));
      if (files.length === 0) return failure("no test files");
      // A test that measures time or uses the whole machine must run alone. Its file name says so.
      const alone = files.filter((file) => file.endsWith(".serial.test.ts"));
      const together = files.filter((file) => !alone.includes(file));
      const runs = [
        { part: together.filter((file) => !isApart(file)), pace },
        {
          part: together.filter(isApart),
          pace: { ...pace, ...beside, seconds: pace.seconds, options: [] },
        },
      ].filter(({ part }) => part.length > 0);
      const results = await Promise.all(runs.map((run) => bunTest(run.part, run.pace)));
      for (const file of alone) results.push(await bunTest([file], pace));
      const total = (key: keyof Tally) => results.reduce((sum, result) => sum + result[key], 0);
      return {
        passed: total("passed"),
        failed: total("failed"),
        skipped: total("skipped"),
        notes: results.flatMap((result) => result.notes),
        failing: new Map(results.flatMap((result) => [...result.failing])),
      };
    },
  };
}

/** Repeats the files of the step that have failed. Nothing else may run meanwhile. */
async function steadied({ again }: Step, first: StepResult): Promise<StepResult> {
  if (again === undefined) return first;
  let result = first;
  for (const file of retryableFiles(first, textOf)) {
    console.log(`… ${file} once more, alone`);
    result = afterRetry(result, file, await again([file]));
  }
  return result;
}

const textOf = (file: string): string => readFileSync(join(root, file), "utf8");

function testFiles(folder: string): string[] {
  const entries = readdirSync(join(root, folder), { withFileTypes: true });
  return entries
    .flatMap((entry) => {
      const path = `${folder}/${entry.name}`;
      if (entry.isDirectory()) return testFiles(path);
      return entry.name.endsWith(".test.ts") ? [path] : [];
    })
    .sort();
}

async function bunTest(files: readonly string[], pace: Pace): Promise<StepResult> {
  const { env = {} } = pace;
  const folder = mkdtempSync(join(tmpdir(), "pgpool-gate-"));
  const report = join(folder, "junit.xml");
  try {
    const { ok, output } = await execute(
      [
        "bun",
        "test",
        ...[`--parallel=${pace.files}`, `--timeout=${pace.seconds * 1000}`, "--only-failures"],
        ...(pace.options ?? []),
        ...["--reporter=junit", `--reporter-outfile=${report}`],
        ...files.map((file) => `./${file}`),
      ],
      // ends a test that hangs; a busy machine may need several times the usual time
      { show: pace.isHeldBack !== true, minutes: 90, env },
    );
    process.stdout.write(output);
    if (!existsSync(report)) return failure("bun test ended without a report");
    return readReport(readFileSync(report, "utf8"), { files, ok });
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
}

/** Deno must accept each source file, except those that use Bun by name. */
function denoCheck(): Step {
  return {
    name: "deno check",
    run: async () => {
      const files = ["core", "proxy", "pcp", "watchdog", "cmd"].flatMap(sourceFiles);
      const portable = files.filter((file) => {
        const text = readFileSync(join(root, file), "utf8");
        return !/\bBun\.|from "bun(:|")|import\("bun|type: "file"/.test(text);
      });
      return tool("deno check", ["deno", "check", "--quiet", ...portable]).run();
    },
  };
}

function sourceFiles(folder: string): string[] {
  if (!existsSync(join(root, folder))) return [];
  const entries = readdirSync(join(root, folder), { withFileTypes: true });
  return entries.flatMap((entry) => {
    const path = `${folder}/${entry.name}`;
    if (entry.isDirectory()) return sourceFiles(path);
    return entry.name.endsWith(".ts") ? [path] : [];
  });
}

function execute(
  [program, ...args]: readonly [string, ...string[]],
  options: { readonly show: boolean; readonly minutes: number; readonly env?: Environment },
): Promise<{ ok: boolean; output: string }> {
  return new Promise((resolve) => {
    const output = options.show ? "inherit" : "pipe";
    const child = spawn(join(bin, program), args, {
      cwd: root,
      env: { ...process.env, ...options.env, PATH: `${bin}${delimiter}${PATH}` },
      stdio: ["ignore", output, output],
    });
    const chunks: Buffer[] = [];
    child.stdout?.on("data", (chunk: Buffer) => chunks.push(chunk));
    child.stderr?.on("data", (chunk: Buffer) => chunks.push(chunk));
    const tooLong = () => {
      chunks.push(Buffer.from(`\n${program} was stopped after ${options.minutes} minutes\n`));
      child.kill("SIGTERM");
    };
    const timer = setTimeout(tooLong, options.minutes * 60_000);
    const end = (ok: boolean) => {
      clearTimeout(timer);
      resolve({ ok, output: Buffer.concat(chunks).toString("utf8") });
    };
    child.once("error", (error) => {
      chunks.push(Buffer.from(`${program}: ${error.message}\n`));
      end(false);
    });
    child.once("close", (code) => end(code === 0));
  });
}

process.exit(await main());
