/**
 * The test runner: `bun tests/gate.ts TARGET [FILTER...]`, where a filter is part of a file path.
 * Prints a line per step, then the totals. See docs/developing/testing.md.
 */
import { execFileSync, spawn } from "node:child_process";
import {
  accessSync,
  appendFileSync,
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
  type Counts,
  describeRetry,
  failure,
  readReport,
  retryableFiles,
  type StepResult,
  totals,
} from "./report.ts";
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
  readonly parallelFiles: number;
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
const timings = "--timings=tests/durations.json";
const longestFirst = [timings, ...(DURATIONS === "write" ? ["--update-timings"] : [])];
/** Files share their modules, which are then loaded and compiled only once in each process. */
const sharedModules = ["--no-isolate", ...longestFirst];
const unitOptions: RunOptions = {
  timeoutSeconds: 60,
  parallelFiles: 2,
  args: sharedModules,
  env: fewerThreads,
};
/** More files than cores, because these tests often wait for servers. */
const serverOptions: RunOptions = {
  timeoutSeconds: 300,
  parallelFiles: 3,
  args: sharedModules,
  env: delayedJit,
};
const sequential: RunOptions = { timeoutSeconds: 300, parallelFiles: 1 };
const workerOptions: RunOptions = {
  ...serverOptions,
  parallelFiles: 2,
  args: [timings],
  env: { ...delayedJit, PGPOOL_TEST_WORKERS: "4", FC_RUNS: "40" },
};

/** A unit test that mocks functions, clocks or variables must not share globals and modules. */
const needsIsolation = (file: string): boolean =>
  /\b(spyOn|useFakeTimers|setSystemTime|mock\.module|process\.env\[)/.test(textOf(file));
/**
 * These files wait for elections and heartbeats, so they should not occupy a parallel slot. With
 * filters they may be the only files, and then run in parallel.
 */
const isMostlyIdle = (file: string): boolean =>
  filters.length === 0 && /watchdog|wd_cli|etcd|patroni/.test(file);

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
  const serverTests = (name: string, includes: (file: string) => boolean) =>
    tests(name, includes, serverOptions, isMostlyIdle);
  const withRetry = (step: Step): Step => ({
    ...step,
    retry: (files) => bunTest(files, serverOptions),
  });
  const repeated = (name: string, files: readonly string[], options: RunOptions): Step => ({
    name,
    run: () => bunTest(files, options),
  });

  const unit = tests(
    "unit",
    (file) => !needsServers(file) && !isRuntime(file),
    unitOptions,
    needsIsolation,
  );
  const build = tool("build", ["bun", "build.ts"]);
  const runtime = tests("runtime", isRuntime, sequential);
  const sockets = repeated("cluster with Bun's sockets", bunSocketFiles, {
    ...sequential,
    env: { PGPOOL_TEST_TRANSPORT: "bun" },
  });
  const workers = repeated("cluster with four workers", workerFiles, workerOptions);
  const limits = repeated("cluster with pool limits", poolLimitFiles, {
    ...sequential,
    env: { ...delayedJit, PGPOOL_TEST_MAX_SERVER_CONNECTIONS: "90", FC_RUNS: "40" },
  });
  const quick = [checks, unit, build, serverTests("features", isQuick)];
  const rest = [
    denoCheck(),
    [[runtime, limits], [sockets], [workers]],
    // One run for both folders, so that no core idles while the last file of one finishes.
    withRetry(serverTests("cluster and interop", (file) => needsServers(file) && !isQuick(file))),
  ];
  return {
    ok: [checks, unit],
    quick,
    rest: [build, ...rest],
    all: [...quick, ...rest],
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
  console.log(["", "Summary", ...lines].join("\n"));
  if (hasForbiddenSkips) console.log("skipped tests fail the run, because PGPOOL_TEST_SKIPS=fail");
  if (target !== "ok" && target !== "quick") reportOmitted();
  const ending = [...retries, totals(sum)].join("\n");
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

/** Runs the included files. Those that `isSeparate` selects run one by one in a second, concurrent process. */
function tests(
  name: string,
  includes: (file: string) => boolean,
  options: RunOptions,
  isSeparate: (file: string) => boolean = () => false,
): Step {
  return {
    name,
    run: async () => {
      const files = testFiles("tests")
        .filter(includes)
        .filter((file) => !withoutContainers || !file.includes("/container"))
        .filter((file) => !withoutNetworks || !file.includes("/netns_"))
        .filter((file) => filters.length === 0 || filters.some((part) => file.includes(part)));
      if (files.length === 0) return failure("no test files");
      // A test that measures time or uses the whole machine must run alone. Its file name says so.
      const serial = files.filter((file) => file.endsWith(".serial.test.ts"));
      const parallel = files.filter((file) => !serial.includes(file));
      const runs = [
        { part: parallel.filter((file) => !isSeparate(file)), options },
        {
          part: parallel.filter(isSeparate),
          options: { ...options, parallelFiles: 1, args: [] },
        },
      ].filter(({ part }) => part.length > 0);
      const results = await Promise.all(runs.map((run) => bunTest(run.part, run.options)));
      for (const file of serial) results.push(await bunTest([file], options));
      const total = (key: keyof Counts) => results.reduce((sum, result) => sum + result[key], 0);
      return {
        passed: total("passed"),
        failed: total("failed"),
        skipped: total("skipped"),
        notes: results.flatMap((result) => result.notes),
        failing: new Map(results.flatMap((result) => [...result.failing])),
        firstFailures: new Map(results.flatMap((result) => [...(result.firstFailures ?? [])])),
        hasTimeout: results.some((result) => result.hasTimeout),
      };
    },
  };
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

async function bunTest(files: readonly string[], options: RunOptions): Promise<StepResult> {
  const { env = {} } = options;
  const folder = mkdtempSync(join(tmpdir(), "pgpool-gate-"));
  const report = join(folder, "junit.xml");
  try {
    const { ok, output } = await execute(
      [
        "bun",
        "test",
        ...[
          `--parallel=${options.parallelFiles}`,
          `--timeout=${options.timeoutSeconds * 1000}`,
          "--only-failures",
          "--preload=./tests/seed.ts",
        ],
        ...(options.args ?? []),
        ...["--reporter=junit", `--reporter-outfile=${report}`],
        ...files.map((file) => `./${file}`),
      ],
      // The timeout only catches hangs; a loaded machine can be several times slower.
      { show: true, minutes: 90, env },
    );
    process.stdout.write(output);
    if (!existsSync(report)) return failure("bun test ended without a report");
    return readReport(readFileSync(report, "utf8"), { files, ok });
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
    const onTimeout = () => {
      chunks.push(Buffer.from(`\n${program} timed out after ${options.minutes} minutes\n`));
      child.kill("SIGTERM");
    };
    const timer = setTimeout(onTimeout, options.minutes * 60_000);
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
