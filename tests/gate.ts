/**
 * The test runner: `bun tests/gate.ts TARGET [FILTER...]`, where a filter is part of a file path.
 * Prints a line per step, then the totals. See docs/developing/testing.md.
 */
import { execFileSync } from "node:child_process";
import {
  accessSync,
  appendFileSync,
  chmodSync,
  closeSync,
  constants,
  existsSync,
  mkdtempSync,
  openSync,
  readdirSync,
  readFileSync,
  rmSync,
  statfsSync,
  writeFileSync,
} from "node:fs";
import { cpus, tmpdir, totalmem } from "node:os";
import { basename, delimiter, join } from "node:path";
import {
  afterRetry,
  describeRetry,
  failure,
  readReport,
  retryableFiles,
  type StepResult,
  totals,
} from "./report.ts";
import { idleMs, startScheduler } from "./scheduler.ts";
import { bunSocketFiles, isRetryable, poolLimitFiles, quickFiles, workerFiles } from "./tiers.ts";

type Step = {
  readonly name: string;
  readonly run: () => Promise<StepResult>;
  /** Reruns failed files. Without it a failure is final. */
  readonly retry?: (files: readonly string[]) => Promise<StepResult>;
};

/** One step, or several sequences of steps that run at the same time. */
type Stage = Step | readonly (readonly Step[])[];

const root = join(import.meta.dirname, "..");
const bin = join(root, "node_modules/.bin");
const { DURATIONS, PGPOOL_TEST_SKIPS, PGPOOL_TEST_TOTALS, PATH = "" } = process.env;
const { PGPOOL_TEST_CONDA, PGPOOL_TEST_CONTAINERS, PGPOOL_TEST_NETWORKS } = process.env;
/** Set by CI when the machine cannot run containers. Their tests are skipped, and the summary says so. */
const withoutContainers = PGPOOL_TEST_CONTAINERS === "none";
/** The same for network namespaces, which need root. */
const withoutNetworks = PGPOOL_TEST_NETWORKS === "none";
const mustNotSkip = PGPOOL_TEST_SKIPS === "fail";

type Environment = Readonly<Record<string, string>>;
type RunOptions = {
  readonly timeoutSeconds: number;
  /** Additional arguments of `bun test`. */
  readonly args?: readonly string[];
  readonly env?: Environment;
};
/** Background JIT and GC threads would take CPU from other tests. */
const fewerThreads: Environment = {
  BUN_JSC_thresholdForFTLOptimizeAfterWarmUp: "2000000",
  BUN_JSC_numberOfGCMarkers: "1",
};
/** Most test processes exit before JIT compilation pays off, so compile only hot code. */
const delayedJit: Environment = {
  ...fewerThreads,
  BUN_JSC_thresholdForJITAfterWarmUp: "2000",
  BUN_JSC_thresholdForOptimizeSoon: "20000",
  BUN_JSC_thresholdForOptimizeAfterWarmUp: "20000",
  BUN_JSC_thresholdForOptimizeAfterLongWarmUp: "20000",
  BUN_JSC_useOMGJIT: "0",
  BUN_JSC_useWarmUpMarkedBlocks: "0", // preallocates memory that short-lived processes never use
};
const durationsFile = "tests/durations.json";
const unitOptions: RunOptions = { timeoutSeconds: 60, env: fewerThreads };
const isolatedUnitOptions: RunOptions = { ...unitOptions, args: ["--parallel=1"] };
/** Files share their modules, which are then loaded and compiled only once in each process. */
const sharedUnitOptions: RunOptions = {
  ...unitOptions,
  args: [
    ...["--parallel=2", "--no-isolate", `--timings=${durationsFile}`],
    ...(DURATIONS === "write" ? ["--update-timings"] : []),
  ],
};
const defaultJitOptions: RunOptions = { timeoutSeconds: 300 };
const serverOptions: RunOptions = { ...defaultJitOptions, env: delayedJit };

/** A unit test that mocks functions, clocks or variables, or observes the heap, must not share them. */
const needsIsolation = (file: string): boolean =>
  /\b(edenGC|spyOn|useFakeTimers|setSystemTime|mock\.module|process\.env\[)/.test(textOf(file));
/** A test that measures time or uses the whole machine must run alone. */
const isSerial = (file: string): boolean => file.endsWith(".serial.test.ts");

const scheduler = startScheduler();

const [target = "ok", ...filters] = process.argv.slice(2);

async function main(): Promise<number> {
  const targets = defineTargets();
  const stages = targets[target];
  if (stages === undefined) {
    console.error(`usage: gate.ts ${Object.keys(targets).join("|")} [part of a file path]...`);
    return 2;
  }
  if (target === "all") Object.assign(process.env, { PGPOOL_TEST_RUNS: "full" });
  installMissing();
  prepareScratch();
  return await runAll(stages);
}

/** Prefers tmpfs, because each test server creates and removes thousands of files. */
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
    return tmpdir(); // missing, or mounted noexec
  } finally {
    rmSync(probe, { force: true });
  }
}

/** Exports the scratch directory and the initdb cache (cluster/harness/data_templates.ts). */
function prepareScratch(): void {
  const { PGPOOL_TEST_SCRATCH = chooseScratch() } = process.env;
  const folder = mkdtempSync(join(PGPOOL_TEST_SCRATCH, "pgpool-templates-"));
  chmodSync(folder, 0o755); // the servers may run as another user
  Object.assign(process.env, { PGPOOL_TEST_SCRATCH, PGPOOL_TEST_TEMPLATES: folder });
  process.once("exit", () => rmSync(folder, { recursive: true, force: true, maxRetries: 20 }));
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.once(signal, () => process.exit(1));
}

/** Installs dependencies added since the last `npm install`. */
function installMissing(): void {
  const { dependencies, devDependencies } = JSON.parse(
    readFileSync(join(root, "package.json"), "utf8"),
  ) as { readonly dependencies: object; readonly devDependencies: object };
  const isMissing = (name: string) => !existsSync(join(root, "node_modules", name));
  if (!Object.keys({ ...dependencies, ...devDependencies }).some(isMissing)) return;
  const argv = ["install", "--no-audit", "--no-fund", "--no-save"];
  execFileSync("npm", argv, { cwd: root, stdio: "inherit" });
}

function defineTargets(): Record<string, readonly Stage[]> {
  const checks = [
    [
      tool("format and lint", ["biome", "check", "."]),
      tool("types of the dashboard", ["tsc", "-p", "pcp/http/page"]),
      tool("fuzz smoke", ["bun", "tests/fuzz/fuzz.ts", "smoke"]),
    ],
    [tool("types", ["tsc", "-p", "."])],
  ];
  const inFolders =
    (...folders: string[]) =>
    (file: string) =>
      folders.some((folder) => file.startsWith(`tests/${folder}/`));
  const needsServers = inFolders("cluster", "interop");
  const isRuntime = inFolders("runtime");
  const isQuick = (file: string) => quickFiles.includes(file);
  const withRetry = (step: Step): Step => ({
    ...step,
    retry: (files) => runSeparately(files, serverOptions),
  });
  const serverTests = (name: string, includes: (file: string) => boolean) =>
    tests(name, includes, (files) => runSeparately(files, serverOptions));
  const repeated = (name: string, files: readonly string[], env: Environment): Step => ({
    name,
    run: () => runSeparately(files, { ...defaultJitOptions, env }),
  });

  const unit = tests("unit", (file) => !needsServers(file) && !isRuntime(file), runUnitTests);
  const build = tool("build", ["bun", "build.ts"]);
  const runtime = tests("runtime", isRuntime, (files) => runSeparately(files, defaultJitOptions));
  const sockets = repeated("cluster with Bun's sockets", bunSocketFiles, {
    PGPOOL_TEST_TRANSPORT: "bun",
  });
  const workers = repeated("cluster with four workers", workerFiles, {
    ...delayedJit,
    PGPOOL_TEST_WORKERS: "4",
    FC_RUNS: "40",
  });
  const limits = repeated("cluster with pool limits", poolLimitFiles, {
    ...delayedJit,
    PGPOOL_TEST_MAX_SERVER_CONNECTIONS: "90",
    FC_RUNS: "40",
  });
  const remaining = withRetry(
    serverTests("cluster and interop", (file) => needsServers(file) && !isQuick(file)),
  );
  const quick = [checks, unit, build, serverTests("features", isQuick)];
  // These steps share the scheduler, so that no core idles while the last file of one finishes.
  const rest = [denoCheck(), runtime, limits, sockets, workers, remaining].map((step) => [step]);
  return {
    ok: [checks, unit],
    quick,
    rest: [build, rest],
    all: [...quick, rest],
    cluster: [build, withRetry(serverTests("cluster", inFolders("cluster")))],
    interop: [build, withRetry(serverTests("interop", inFolders("interop")))],
    workers: [build, workers],
  };
}

type CompletedStep = { readonly step: Step; readonly result: StepResult; readonly ms: number };

async function runSequence(steps: readonly Step[]): Promise<CompletedStep[]> {
  const done: CompletedStep[] = [];
  for (const step of steps) {
    console.log(`… ${step.name}`);
    const start = performance.now();
    const result = await step.run();
    done.push({ step, result, ms: performance.now() - start });
  }
  return done;
}

async function runAll(stages: readonly Stage[]): Promise<number> {
  const sum = { passed: 0, failed: 0, skipped: 0 };
  const idleMsAtStart = idleMs();
  const lines: string[] = [];
  const retries: string[] = [];
  const finish = async ({ step, result: first, ms }: CompletedStep): Promise<void> => {
    const start = performance.now();
    const { result, retried } = await retryFailed(step, first);
    retries.push(...retried);
    const seconds = ((ms + performance.now() - start) / 1000).toFixed(1);
    const mark = result.failed > 0 ? "✗" : "✓";
    const line = `${mark} ${step.name}: ${totals(result)} (${seconds} s)`;
    const failedFiles = [...result.failing.keys()].map((file) => `failed: ${file}`);
    const notes = [...result.notes, ...failedFiles].map((note) => `    ${note}`);
    for (const text of [line, ...notes]) console.log(text);
    lines.push(line, ...notes);
    sum.passed += result.passed;
    sum.failed += result.failed;
    sum.skipped += result.skipped;
  };
  for (const stage of stages) {
    const sequences = "run" in stage ? [[stage]] : stage;
    const done = (await Promise.all(sequences.map(runSequence))).flat();
    for (const each of done) await finish(each);
    // Tests of an old binary would show nothing about the current source.
    if (done.some(({ step, result }) => step.name === "build" && result.failed > 0)) break;
  }
  const hasForbiddenSkips = mustNotSkip && sum.skipped > 0;
  if (DURATIONS === "write") writeDurations();
  console.log(["", "Summary", ...lines].join("\n"));
  if (hasForbiddenSkips) console.log("skipped tests fail the run, because PGPOOL_TEST_SKIPS=fail");
  if (target !== "ok" && target !== "quick") reportOmitted();
  const ending = [describeLoad(idleMsAtStart), ...retries, totals(sum)].join("\n");
  console.log(ending);
  if (PGPOOL_TEST_TOTALS) appendFileSync(PGPOOL_TEST_TOTALS, `${ending}\n`);
  return sum.failed > 0 || hasForbiddenSkips ? 1 : 0;
}

function reportOmitted(): void {
  if (withoutContainers) console.log("omitted: container*.test.ts (no container engine)");
  if (withoutNetworks) console.log("omitted: netns_*.test.ts (no network namespaces)");
  if (PGPOOL_TEST_CONDA === "none")
    console.log(
      "omitted: the newest and oldest PostgreSQL, and the Helm chart (no conda installer)",
    );
}

/** Runs a command that passes or fails as a whole, and shows its output when it fails. */
function tool(name: string, argv: readonly [string, ...string[]], minutes = 5): Step {
  return {
    name,
    run: async () => {
      const { ok, output } = await execute(argv, { show: false, minutes });
      if (!ok) console.log(output);
      if (!ok) return failure(`see the output of ${argv[0]} above`);
      return { passed: 1, failed: 0, skipped: 0, notes: [], failing: new Map() };
    },
  };
}

function tests(
  name: string,
  includes: (file: string) => boolean,
  runFiles: (files: readonly string[]) => Promise<StepResult>,
): Step {
  return {
    name,
    run: async () => {
      const files = testFiles("tests")
        .filter(includes)
        .filter((file) => !withoutContainers || !file.includes("/container"))
        .filter((file) => !withoutNetworks || !file.includes("/netns_"))
        .filter((file) => filters.length === 0 || filters.some((part) => file.includes(part)));
      return files.length === 0 ? failure("no test files") : await runFiles(files);
    },
  };
}

async function runUnitTests(files: readonly string[]): Promise<StepResult> {
  const parallel = files.filter((file) => !isSerial(file));
  const groups = [
    [parallel.filter((file) => !needsIsolation(file)), sharedUnitOptions],
    [parallel.filter(needsIsolation), isolatedUnitOptions],
  ] as const;
  const runs = await Promise.all(
    groups
      .filter(([group]) => group.length > 0)
      .map(([group, options]) => bunTest(group, options, { show: true })),
  );
  for (const file of files.filter(isSerial))
    runs.push(await bunTest([file], unitOptions, { show: true }));
  return summarize(files, runs);
}

/** Runs each file in its own process, longest first. Files of unknown duration may be the longest. */
async function runSeparately(files: readonly string[], options: RunOptions): Promise<StepResult> {
  const recorded = readDurations().files;
  const rank = (file: string) => (isSerial(file) ? -1 : (recorded[file] ?? Number.MAX_VALUE));
  const runFile = async (file: string) => {
    const start = performance.now();
    const run = await bunTest([file], options, { show: false });
    const ms = Math.round(performance.now() - start);
    const cost = `${(ms / 1000).toFixed(1)} s, CPU ${run.cpuSeconds.toFixed(1)} s`;
    console.log(`${run.ok ? "✓" : "✗"} ${file} (${cost})`);
    process.stdout.write(run.ok ? run.output.replace(bunTestSummary, "") : run.output);
    if (options === serverOptions && run.ok) measuredDurations.set(file, ms);
    return run;
  };
  const runs = files
    .toSorted((a, b) => rank(b) - rank(a))
    .map((file) => scheduler.run(() => runFile(file), { isExclusive: isSerial(file) }));
  return summarize(files, await Promise.all(runs));
}

/** The lines that `bun test` prints for any file. */
const bunTestSummary =
  /^(bun test v.*| *\d+ (pass|fail|expect\(\) calls)|Ran \d+ tests? .*|tests\/\S+:|)\n/gm;

function summarize(files: readonly string[], runs: readonly TestRun[]): StepResult {
  const ok = runs.every((run) => run.ok);
  return readReport(runs.map(({ xml }) => xml).join("\n"), { files, ok });
}

/** In milliseconds, by file. */
const measuredDurations = new Map<string, number>();

const readDurations = () =>
  JSON.parse(textOf(durationsFile)) as { readonly files: Readonly<Record<string, number>> };

function writeDurations(): void {
  const recorded = readDurations();
  const entries = Object.entries({ ...recorded.files, ...Object.fromEntries(measuredDurations) })
    .filter(([file]) => existsSync(join(root, file)))
    .sort(([, a], [, b]) => b - a);
  const updated = { ...recorded, files: Object.fromEntries(entries) };
  writeFileSync(join(root, durationsFile), `${JSON.stringify(updated, null, 2)}\n`);
}

/** Shows whether a slow run lacked CPU time or waited, and which files took longest. */
function describeLoad(idleMsAtStart: number): string {
  const elapsedMs = performance.now();
  const idleShare = (idleMs() - idleMsAtStart) / (elapsedMs * cpus().length);
  const longest = [...measuredDurations]
    .sort(([, a], [, b]) => b - a)
    .slice(0, 10)
    .map(([file, ms]) => `${basename(file, ".test.ts")} ${Math.round(ms / 1000)} s`);
  const load = `elapsed: ${Math.round(elapsedMs / 1000)} s, CPU ${Math.round(100 * idleShare)}% idle`;
  return longest.length === 0 ? load : `${load}; longest files: ${longest.join(", ")}`;
}

/** Retries the eligible failed files, and describes each retry. Nothing else may run meanwhile. */
async function retryFailed(
  { retry }: Step,
  first: StepResult,
): Promise<{ readonly result: StepResult; readonly retried: readonly string[] }> {
  if (retry === undefined) return { result: first, retried: [] };
  const files = retryableFiles(first, isRetryable);
  if (files.length === 0 && [...first.failing.keys()].some(isRetryable)) {
    const note =
      "no retry: a test timed out, too many files failed, or one of them is not retryable";
    return { result: { ...first, notes: [...first.notes, note] }, retried: [] };
  }
  let result = first;
  const retried: string[] = [];
  for (const file of files) {
    console.log(`… retrying ${file}`);
    const second = await retry([file]);
    result = afterRetry(result, file, second);
    retried.push(describeRetry(first, file, second));
  }
  return { result, retried };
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

type TestRun = Execution & {
  /** The JUnit report; empty if `bun test` wrote none. */
  readonly xml: string;
};

async function bunTest(
  files: readonly string[],
  options: RunOptions,
  { show }: { readonly show: boolean },
): Promise<TestRun> {
  const { env = {} } = options;
  const folder = mkdtempSync(join(tmpdir(), "pgpool-gate-"));
  const report = join(folder, "junit.xml");
  try {
    const execution = await execute(
      [
        "bun",
        "test",
        ...[
          `--timeout=${options.timeoutSeconds * 1000}`,
          "--only-failures",
          "--preload=./tests/seed.ts",
        ],
        ...(options.args ?? []),
        ...["--reporter=junit", `--reporter-outfile=${report}`],
        ...files.map((file) => `./${file}`),
      ],
      // The timeout only catches hangs; a loaded machine can be several times slower.
      { show, minutes: 30, env },
    );
    if (show) process.stdout.write(execution.output);
    return { ...execution, xml: existsSync(report) ? readFileSync(report, "utf8") : "" };
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
}

/** Deno must accept every source file, except the Bun-specific ones. */
function denoCheck(): Step {
  return {
    name: "deno check",
    run: async () => {
      const files = ["core", "proxy", "pcp", "watchdog", "cmd"].flatMap(sourceFiles);
      const portable = files.filter((file) => {
        const text = readFileSync(join(root, file), "utf8");
        return !/\bBun\.|from "bun(:|")|import\("bun|type: "file"/.test(text);
      });
      return scheduler.run(tool("deno check", ["deno", "check", "--quiet", ...portable], 10).run);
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

type Execution = {
  readonly ok: boolean;
  readonly output: string;
  /** Includes the descendants that were waited for, but not daemons. */
  readonly cpuSeconds: number;
};

async function execute(
  [program, ...args]: readonly [string, ...string[]],
  options: { readonly show: boolean; readonly minutes: number; readonly env?: Environment },
): Promise<Execution> {
  const folder = mkdtempSync(join(tmpdir(), "pgpool-gate-"));
  const logPath = join(folder, "output");
  // Not a pipe, which a leftover process could keep open.
  const log = openSync(logPath, "a");
  try {
    const output = options.show ? "inherit" : log;
    const child = Bun.spawn([join(bin, program), ...args], {
      cwd: root,
      env: { ...process.env, ...options.env, PATH: `${bin}${delimiter}${PATH}` },
      stdio: ["ignore", output, output],
    });
    const onTimeout = () => {
      appendFileSync(log, `\n${program} timed out after ${options.minutes} minutes\n`);
      child.kill("SIGTERM");
    };
    const timer = setTimeout(onTimeout, options.minutes * 60_000);
    const ok = (await child.exited) === 0;
    clearTimeout(timer);
    const cpuSeconds = Number(child.resourceUsage()?.cpuTime.total ?? 0) / 1e6;
    return { ok, output: readFileSync(logPath, "utf8"), cpuSeconds };
  } catch (error) {
    return { ok: false, output: `${program}: ${String(error)}\n`, cpuSeconds: 0 };
  } finally {
    closeSync(log);
    rmSync(folder, { recursive: true, force: true });
  }
}

process.exit(await main());
