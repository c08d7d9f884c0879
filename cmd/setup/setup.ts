/**
 * `pgpool setup`, or pgpool_setup, creates a test installation in the current, empty directory:
 * PostgreSQL clusters, a pgpool, and start and stop scripts. It needs neither ssh nor a C
 * extension.
 */
import { appendFileSync, existsSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { CommandFailure } from "../cli/failure.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  usageError,
  type Values,
} from "../cli/options.ts";
import { isAlive, parsePid } from "../cli/pid_file.ts";
import { Progress } from "../cli/progress.ts";
import { executablePath, isCompiled } from "../cli/self.ts";
import { SqlClient, type SqlResult } from "../cli/sql_client.ts";
import { formatTable } from "../cli/table.ts";
import * as cluster from "./cluster.ts";
import * as files from "./files.ts";
import { canRun, runAs, serverOwner } from "./owner.ts";
import { sampleScripts } from "./sample_scripts.ts";
import { type SampleName, sampleFiles } from "./samples.ts";

const flags = {
  mode: {
    short: "m",
    arg: "MODE",
    brief:
      "s (streaming replication, the default), r (native replication), i (snapshot isolation), l (logical), y (slony) or n (raw)",
  },
  nodes: { short: "n", arg: "N", brief: "number of PostgreSQL clusters (2)" },
  port: { short: "p", arg: "PORT", brief: "pgpool's port (11000); pcp has the next one" },
  "pg-port": {
    word: "-pg",
    arg: "PORT",
    brief: "first port of PostgreSQL (two after pgpool's)",
  },
  "http-port": { arg: "PORT", brief: "serve the dashboard on this port of localhost" },
  "no-stop": { brief: "leave everything running" },
  debug: { short: "d", brief: "start pgpool in debug mode" },
  slots: { short: "s", brief: "use replication slots" },
  rewind: { short: "r", brief: "use pg_rewind when a standby follows a new primary" },
  "no-clusters": { short: "e", brief: "create the files, but no PostgreSQL clusters" },
  "health-check-test": { short: "t", brief: "set health_check_test" },
  "sample-scripts": { short: "c", brief: "use the sample scripts for failover and recovery" },
  "as-user": {
    arg: "NAME",
    brief: "user to run the servers as, if root (default: postgres or nobody)",
  },
  "wait-ready": {
    arg: "PORT",
    brief: "only wait until pgpool responds on this port",
    group: "For scripts",
  },
  while: {
    arg: "PID",
    brief: "stop waiting if this process exits",
    group: "For scripts",
  },
  help: { brief: "print this help" },
} as const;

type SetupValues = Values<typeof flags>;

export const setupCommand: Command<typeof flags> = defineCommand({
  name: "pgpool_setup",
  brief: "create a test cluster in the current, empty directory",
  usage: [
    "[-m s|r|i|l|y|n] [-n N] [-p PORT] [-pg PORT] [--no-stop] [-d] [-s] [-r] [-e] [-t] [-c]",
    "--wait-ready PORT [--while PID]",
  ],
  flags,
  notes: `Environment: PGBIN (directory of initdb), PGPOOL_INSTALL_DIR (pgpool is in its bin/), PGPOOLDIR
(directory of the samples), PGSOCKET_DIR, BASEPORT, NUMCLUSTERS, USE_REPLICATION_SLOT,
USE_PG_REWIND, TEST_SAMPLES, ENABLE_TEST, PGPOOLDEBUG, CHECK_TIME_WAIT (seconds to wait for pgpool).
The user who runs the servers is the superuser and the pcp user; the password is the same word.
As with Pgpool-II, replication is asynchronous and scripts promote, so a failover can lose commits.
For real data, use "pgpool init --failover".
`,
  helpFailsAs: "pgpool_setup",
  misuse: { show: "usage", to: "stdout", exitCode: 1 },
  async run(values, operands, call) {
    if (operands.length > 0) return usageError(setupCommand, call, undefined);
    const waitPort = values["wait-ready"];
    if (waitPort !== undefined) return await waitReady(portOf(waitPort), values.while);
    return await setUp(values, process.cwd(), call);
  },
});

async function setUp(values: SetupValues, dir: string, call: Invocation): Promise<number> {
  const options = readOptions(values, process.env);
  if (readdirSync(dir).length > 0) {
    call.err(
      `${call.program}: Current directory is not empty. Please remove files and directories then try again.\n`,
    );
    return 1;
  }
  const owner = serverOwner(values["as-user"]);
  const interrupted = new AbortController();
  const onSignal = () => interrupted.abort(new CommandFailure("interrupted", { exitCode: 1 }));
  const signals = ["SIGINT", "SIGTERM", "SIGHUP"] as const;
  for (const signal of signals) process.on(signal, onSignal);
  const context: cluster.SetupContext = { dir, owner, signal: interrupted.signal };
  let plan: files.SetupPlan | undefined;
  try {
    plan = await prepare(context, options, call);
    await build(context, plan, values, call);
    return 0;
  } catch (error) {
    const { aborted, reason } = interrupted.signal;
    const log = aborted ? undefined : saveLog(context);
    await rollBack({ ...context, signal: new AbortController().signal }, plan);
    if (log !== undefined) call.err(`${call.program}: see ${log}\n`);
    throw aborted ? reason : error;
  } finally {
    for (const signal of signals) process.removeListener(signal, onSignal);
  }
}

/** Taken from the command line, else from the environment. */
type SetupOptions = Pick<
  files.SetupPlan,
  | "mode"
  | "port"
  | "httpPort"
  | "useSlots"
  | "useRewind"
  | "debug"
  | "healthCheckTest"
  | "useSamples"
> & {
  readonly nodeCount: number;
  readonly postgresPort: number;
  readonly socketDirs: readonly string[];
};

/** @throws CommandFailure for an unknown mode and for numbers out of range */
export function readOptions(values: SetupValues, env: NodeJS.ProcessEnv): SetupOptions {
  const { BASEPORT, NUMCLUSTERS, PGSOCKET_DIR, ENABLE_TEST, PGPOOLDEBUG } = env;
  const { USE_REPLICATION_SLOT, USE_PG_REWIND, TEST_SAMPLES } = env;
  const port = portOf(values.port ?? BASEPORT ?? "11000");
  const nodeCount = Number(values.nodes ?? NUMCLUSTERS ?? "2");
  if (!Number.isInteger(nodeCount) || nodeCount < 1 || nodeCount > 128) {
    throw new CommandFailure("the number of clusters must be between 1 and 128", { exitCode: 1 });
  }
  return {
    mode: modeOf(values.mode ?? "s"),
    port,
    httpPort: values["http-port"] === undefined ? undefined : portOf(values["http-port"]),
    nodeCount,
    postgresPort: values["pg-port"] === undefined ? port + 2 : portOf(values["pg-port"]),
    socketDirs: (PGSOCKET_DIR ?? "/tmp,/var/run/postgresql").split(","),
    useSlots: values.slots === true || isOn(USE_REPLICATION_SLOT),
    useRewind: values.rewind === true || isOn(USE_PG_REWIND),
    debug: values.debug === true || isOn(PGPOOLDEBUG),
    healthCheckTest: values["health-check-test"] === true || isOn(ENABLE_TEST),
    useSamples: values["sample-scripts"] === true || isOn(TEST_SAMPLES),
  };
}

const isOn = (value: string | undefined): boolean => value === "true" || value === "1";

function modeOf(letter: string): files.SetupMode {
  const mode = files.setupModes[letter];
  if (mode !== undefined) return mode;
  const hint = `Use ${Object.keys(files.setupModes).join(", ")}.`;
  throw new CommandFailure(`unknown mode "${letter}"`, { hint, exitCode: 1 });
}

function portOf(text: string): number {
  const port = Number(text);
  if (Number.isInteger(port) && port > 0 && port < 65536) return port;
  throw new CommandFailure(`invalid port number "${text}"`, { exitCode: 1 });
}

/** Locates the programs and creates the directories. */
async function prepare(
  context: cluster.SetupContext,
  options: SetupOptions,
  call: Invocation,
): Promise<files.SetupPlan> {
  const { dir, owner } = context;
  if (!files.isShellSafePath(dir)) {
    throw new CommandFailure(`directory name "${dir}" contains unsupported characters`, {
      hint: "Use letters, digits and _./+,@%=:~- only.",
      exitCode: 1,
    });
  }
  await requireReachable(context);
  cluster.chownToOwner(context, dir);
  cluster.writeFile(context, cluster.logPath(context), "");
  const postgres = await cluster.choosePostgres(context, (line) => call.out(`${line}\n`));
  const pgpoolBin = await cluster.choosePgpool(context, pgpoolBinary(process.env));
  for (const name of ["archivedir", "etc", "log", "log/pgpool", "log/pgpool/oiddir", "run"]) {
    cluster.makeDir(context, join(dir, name));
  }
  const who = owner.switchesUser ? `, run by user ${owner.name}` : "";
  call.out(`PostgreSQL ${postgres.major} of ${postgres.bin}${who}\n`);
  return {
    ...options,
    dir,
    user: owner.name,
    pcpPort: options.port + 1,
    postgresPorts: Array.from({ length: options.nodeCount }, (_, i) => options.postgresPort + i),
    socketDirs: await writableDirs(context, options.socketDirs),
    pgpoolBin,
    postgresBin: postgres.bin,
    postgresMajor: postgres.major,
  };
}

/** @throws CommandFailure when the user who runs the servers cannot enter the directory, as below /root */
async function requireReachable({ dir, owner }: cluster.SetupContext): Promise<void> {
  const parent = await runAs(owner, ["test", "-x", dirname(dir)], { cwd: "/" });
  if (parent.exitCode === 0) return;
  throw new CommandFailure(`user "${owner.name}", who will run the servers, cannot enter ${dir}`, {
    hint: "Use a directory elsewhere, such as one below /tmp or /var/tmp.",
    exitCode: 1,
  });
}

/** The directories where the servers can create sockets. @throws CommandFailure if there is none */
async function writableDirs(
  context: cluster.SetupContext,
  dirs: readonly string[],
): Promise<readonly string[]> {
  const writable: string[] = [];
  for (const dir of dirs) {
    if ((await cluster.tryRun(context, ["test", "-w", dir])).exitCode === 0) writable.push(dir);
  }
  if (writable.length > 0) return writable;
  throw new CommandFailure(`no directory for Unix sockets is writable: ${dirs.join(", ")}`, {
    hint: "Set PGSOCKET_DIR.",
    exitCode: 1,
  });
}

/** The binary that the installation will use: `$PGPOOL_INSTALL_DIR/bin/pgpool`, this one, or the built one. */
function pgpoolBinary(env: NodeJS.ProcessEnv): string | undefined {
  const { PGPOOL_INSTALL_DIR } = env;
  const installed = PGPOOL_INSTALL_DIR === undefined ? "" : join(PGPOOL_INSTALL_DIR, "bin/pgpool");
  if (installed !== "" && canRun(installed)) return installed;
  if (isCompiled) return executablePath();
  const built = join(dirname(process.argv[1] ?? "."), "../dist/pgpool");
  if (canRun(built)) return built;
  if ("Bun" in globalThis) return undefined; // the npm package has only sources, which Bun can compile
  throw new CommandFailure("the binary is not built", { hint: "npm run build", exitCode: 1 });
}

async function build(
  context: cluster.SetupContext,
  plan: files.SetupPlan,
  values: SetupValues,
  call: Invocation,
): Promise<void> {
  const jobs = [
    ...(values["no-clusters"] ? [] : clusterJobs(context, plan)),
    job("writing etc/ and the scripts", async () => writeFiles(context, plan)),
    ...(values["no-clusters"] ? [] : [startJob(context, plan)]),
  ];
  await runJobs(jobs, context, call);
  if (values["no-clusters"]) return;
  call.out(`${formatTable(await showPoolNodes(plan))}\n`);
  if (!values["no-stop"]) {
    const stop = async () =>
      void (await cluster.runOrThrow(context, ["sh", join(plan.dir, "shutdownall")]));
    await runJobs([job("stopping everything", stop)], context, call);
  }
  call.out(nextSteps(plan, values["no-stop"] === true));
}

type Job = { readonly title: string; readonly work: () => Promise<void> };
const job = (title: string, work: () => Promise<void>): Job => ({ title, work });

/** Runs the jobs in order, and shows a progress bar on a terminal, elsewhere a line for each job. */
async function runJobs(
  jobs: readonly Job[],
  context: cluster.SetupContext,
  call: Invocation,
): Promise<void> {
  const { isTTY, columns } = process.stdout;
  const bar = isTTY
    ? new Progress({ write: call.out, isTerminal: true, width: columns })
    : undefined;
  for (const [at, { title, work }] of jobs.entries()) {
    context.signal.throwIfAborted();
    if (bar === undefined) call.out(`${title} ... `);
    else bar.show(title, at / jobs.length);
    appendFileSync(cluster.logPath(context), `--- ${title}\n`);
    try {
      await work();
    } catch (error) {
      bar?.end();
      call.out(bar === undefined ? "failed\n" : `${title} ... failed\n`);
      throw error;
    }
    if (bar === undefined) call.out("done\n");
  }
  bar?.end();
}

function clusterJobs(context: cluster.SetupContext, plan: files.SetupPlan): readonly Job[] {
  switch (plan.mode) {
    case "raw":
    case "slony":
    case "native_replication":
    case "snapshot_isolation":
      return standaloneJobs(context, plan);
    case "logical_replication":
      return [
        ...standaloneJobs(context, plan),
        job("subscribing to data0", () => cluster.subscribe(plan)),
      ];
    case "streaming_replication":
      return streamingJobs(context, plan);
  }
}

const startJob = (context: cluster.SetupContext, plan: files.SetupPlan): Job =>
  job(`starting pgpool on port ${plan.port}`, async () => {
    const { exitCode, output } = await cluster.tryRun(context, ["sh", join(plan.dir, "startall")]);
    if (exitCode === 0) return;
    const log = join(plan.dir, "log/pgpool.log");
    const detail = cluster.lastLines(log, /(ERROR|FATAL|DETAIL|HINT):/) ?? output;
    throw new CommandFailure("pgpool did not start", { detail, exitCode: 1 });
  });

/** For modes that run initdb for each cluster. */
const standaloneJobs = (context: cluster.SetupContext, plan: files.SetupPlan): readonly Job[] =>
  plan.postgresPorts.map((port, node) =>
    job(`creating data${node} on port ${port}`, async () => {
      cluster.makeDir(context, join(plan.dir, "archivedir", `data${node}`));
      await cluster.createCluster(context, plan, node);
      await cluster.startCluster(context, plan, node);
      await cluster.populateCluster(plan, node);
    }),
  );

/** For streaming replication: a primary, and standbys that are copies of it. */
function streamingJobs(context: cluster.SetupContext, plan: files.SetupPlan): readonly Job[] {
  const [primaryPort, ...standbyPorts] = plan.postgresPorts;
  const primary = job(`creating the primary, data0, on port ${primaryPort}`, async () => {
    for (const node of plan.postgresPorts.keys()) {
      cluster.makeDir(context, join(plan.dir, "archivedir", `data${node}`));
    }
    await cluster.createCluster(context, plan, 0);
    await cluster.startCluster(context, plan, 0);
    await cluster.populateCluster(plan, 0);
  });
  if (standbyPorts.length === 0) return [primary];
  // The scripts of online recovery call pg_basebackup, which some packages of PostgreSQL do not have.
  const recovers = canRun(join(plan.postgresBin, "pg_basebackup"));
  const alone = job("starting pgpool with the primary alone", () =>
    startPrimaryOnly(context, plan),
  );
  const how = recovers ? "by online recovery, " : "";
  const standbys = standbyPorts.map((port, at) =>
    job(`creating a standby, data${at + 1}, ${how}on port ${port}`, async () => {
      if (recovers) return await cluster.recoverNode(context, plan, at + 1);
      await cluster.createStandby(context, plan, at + 1);
      await cluster.startCluster(context, plan, at + 1);
    }),
  );
  const wait = job("waiting for the standbys to stream", async () => {
    if (recovers) await cluster.runOrThrow(context, pgpoolArgv(plan, "-m", "f", "stop"));
    await cluster.waitForStreaming(context, plan);
  });
  return [primary, ...(recovers ? [alone] : []), ...standbys, wait];
}

/** Starts pgpool with the primary only and adds the standbys by a reload, so that they are down at first. */
async function startPrimaryOnly(
  context: cluster.SetupContext,
  plan: files.SetupPlan,
): Promise<void> {
  writeFiles(context, { ...plan, postgresPorts: plan.postgresPorts.slice(0, 1) });
  await cluster.runOrThrow(context, ["sh", join(plan.dir, "startall")]);
  writeFiles(context, plan);
  await cluster.runOrThrow(context, pgpoolArgv(plan, "reload"));
  const count = plan.postgresPorts.length;
  const hasAllNodes = async () => (await showPoolNodes(plan)).rows.length === count;
  await cluster.waitFor(`${count} nodes`, hasAllNodes, {
    timeoutMs: 20_000,
    signal: context.signal,
  });
}

const pgpoolArgv = (plan: files.SetupPlan, ...args: string[]): readonly [string, ...string[]] => [
  join(plan.pgpoolBin, "pgpool"),
  ...["-f", files.configFile(plan)],
  ...args,
];

function writeFiles(context: cluster.SetupContext, plan: files.SetupPlan): void {
  const put = (name: string, text: string, mode?: number) =>
    cluster.writeFile(context, join(plan.dir, name), text, mode);
  put("etc/pgpool.conf", sample("pgpool.conf.sample") + files.pgpoolSettings(plan));
  put("etc/pool_hba.conf", files.poolHba(sample("pool_hba.conf.sample")));
  put("etc/pcp.conf", sample("pcp.conf.sample") + files.pcpConf(plan), 0o600);
  put("etc/pool_passwd", files.poolPasswd(plan), 0o600);
  if (plan.mode === "streaming_replication") {
    const scripts = plan.useSamples ? sampleScripts : undefined;
    put("etc/failover.sh", scripts?.["failover.sh"] ?? files.failoverScript(plan), 0o755);
    const follow = scripts?.["follow_primary.sh"] ?? files.followPrimaryScript(plan);
    put("etc/follow_primary.sh", follow, 0o755);
    if (plan.useSamples) put("etc/scripts.conf", files.scriptSettings(plan));
  }
  if (plan.useSamples) put("etc/ssh_here", files.localSshScript(), 0o755);
  put("startall", files.startAll(plan), 0o755);
  put("shutdownall", files.shutdownAll(plan), 0o755);
  put("pgpool_reload", files.pgpoolReload(plan), 0o755);
  put("bashrc.ports", files.bashrcPorts(plan));
  put("README.port", files.readmePort(plan));
  put("pcppass", files.pcpPass(plan), 0o600);
}

/** The sample file in `$PGPOOLDIR`, as in Pgpool-II's pgpool_setup, else that of this program. */
function sample(name: SampleName): string {
  const { PGPOOLDIR } = process.env;
  const path = PGPOOLDIR === undefined ? "" : join(PGPOOLDIR, name);
  return path !== "" && existsSync(path) ? readFileSync(path, "utf8") : sampleFiles()[name];
}

const showPoolNodes = (plan: files.SetupPlan): Promise<SqlResult> =>
  SqlClient.queryOnce(
    { host: "127.0.0.1", port: plan.port },
    { user: plan.user, database: "postgres", applicationName: "pgpool_setup" },
    "SHOW pool_nodes",
  );

const nextSteps = (plan: files.SetupPlan, running: boolean): string =>
  `${running ? "" : `start:    ${plan.dir}/startall\n`}stop:     ${plan.dir}/shutdownall
connect:  psql -h localhost -p ${plan.port} -U ${plan.user} test
ports:    README.port, or: . ${plan.dir}/bashrc.ports
`;

/** Stops the servers and empties the directory. */
async function rollBack(
  context: cluster.SetupContext,
  plan: files.SetupPlan | undefined,
): Promise<void> {
  if (plan !== undefined) {
    await stopPgpool(plan);
    for (const node of plan.postgresPorts.keys()) await cluster.stopCluster(context, plan, node);
  }
  for (const name of readdirSync(context.dir)) {
    rmSync(join(context.dir, name), { recursive: true, force: true });
  }
}

/** Copies the log out of the directory, which is emptied next; undefined when there is no log. */
function saveLog(context: cluster.SetupContext): string | undefined {
  const log = cluster.logPath(context);
  if (!existsSync(log)) return undefined;
  const savedPath = join(tmpdir(), `${basename(context.dir)}.${process.pid}.pgpool_setup.log`);
  cluster.writeFile(context, savedPath, readFileSync(log, "utf8") + serverLogs(context.dir), 0o600);
  return savedPath;
}

/** The logs of pgpool and of PostgreSQL. */
function serverLogs(dir: string): string {
  const folder = join(dir, "log");
  const names = existsSync(folder) ? readdirSync(folder).filter((n) => n.endsWith(".log")) : [];
  return names.map((n) => `--- log/${n}\n${readFileSync(join(folder, n), "utf8")}`).join("");
}

async function stopPgpool(plan: files.SetupPlan): Promise<void> {
  const path = files.pidFile(plan);
  if (!existsSync(path)) return;
  const pid = parsePid(readFileSync(path, "latin1"));
  if (pid === undefined || !isAlive(pid)) return;
  process.kill(pid, "SIGINT");
  await cluster
    .waitFor("pgpool to stop", async () => !isAlive(pid), { timeoutMs: 10_000 })
    .catch(() => process.kill(pid, "SIGKILL"));
}

const defaultReadyTimeoutMs = 30_000;

/** Slow machines can raise the startup timeout with CHECK_TIME_WAIT. */
function readyTimeoutMs({ CHECK_TIME_WAIT }: NodeJS.ProcessEnv): number {
  const seconds = Number(CHECK_TIME_WAIT);
  return Number.isFinite(seconds) && seconds > 0 ? seconds * 1000 : defaultReadyTimeoutMs;
}

/** Resolves when pgpool responds on the port. Used by the `startall` script. */
async function waitReady(port: number, whilePid: string | undefined): Promise<number> {
  const user = serverOwner(undefined).name;
  await cluster.waitFor(
    `pgpool to respond on port ${port}`,
    async () => {
      const pid = parsePid(whilePid ?? "");
      if (pid !== undefined && !isAlive(pid)) {
        throw new CommandFailure(`pgpool did not start on port ${port}`, { exitCode: 1 });
      }
      const login = { user, database: "postgres", applicationName: "pgpool_setup" };
      const { rows } = await SqlClient.queryOnce(
        { host: "127.0.0.1", port },
        login,
        "SHOW pool_nodes",
      );
      return rows.length > 0;
    },
    { timeoutMs: readyTimeoutMs(process.env) },
  );
  return 0;
}
