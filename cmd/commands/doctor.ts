/** `pgpool doctor` inspects the files, the servers and the running pgpool, and says what to fix. */

import { accessSync, constants, rmSync, statSync } from "node:fs";
import { dirname } from "node:path";
import { type NodeId, replicates } from "../../core/base/state.ts";
import { looksLikeUrl } from "../../core/config/connection_url.ts";
import { type BackendConfig, type Config, isUsed } from "../../core/config/schema.ts";
import { type Advice, diagnose, sortBySeverity } from "../../core/failover/diagnosis/diagnosis.ts";
import { type LockReport, lockAdvice } from "../../core/failover/diagnosis/lock_chains.ts";
import { verdictOf } from "../../core/failover/diagnosis/verdict.ts";
import { readLockReport, traceToPrimary } from "../../proxy/failover/health/lock_queries.ts";
import { type InternalLogin, type ProbeDeps, withBackend } from "../../proxy/server/connection.ts";
import { workDirectory } from "../cli/default_paths.ts";
import { CommandFailure } from "../cli/failure.ts";
import { rejectUrl, setFlag } from "../cli/load_config.ts";
import { type Command, defineCommand, usageError, type Values } from "../cli/options.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { openFileWarnings } from "../server/process/open_files.ts";
import { staleMarkers, uncleanStopWarning } from "../server/process/unclean_stop.ts";
import { checkFiles, type Finding, type ServerFiles } from "./check.ts";
import { checkFailover } from "./check_failover.ts";
import {
  backendName,
  checkForeignServers,
  checkLogins,
  createProbeDeps,
  isServerFull,
  loginFailure,
  srCheckLogin,
  tryDiscoverServers,
} from "./check_servers.ts";
import { checkStart } from "./check_start.ts";
import { compareNodes } from "./doctor_compare.ts";
import { formatAdvice, formatAdviceJson } from "./doctor_format.ts";
import { readServerInfo } from "./doctor_queries.ts";
import {
  checkAsClient,
  type Instance,
  instanceAdvice,
  withoutDetachedNodes,
} from "./doctor_running.ts";
import { findTarget } from "./doctor_target.ts";
import type { LockWaiterCounts } from "./doctor_workload.ts";

const flags = {
  "config-file": { short: "f", arg: "FILE", brief: "pgpool.conf" },
  "url-file": { arg: "FILE", brief: "read URLs from FILE, one per line, before those given" },
  endpoints: { brief: "the URLs are a writer endpoint, then reader endpoints" },
  set: setFlag,
  username: {
    short: "U",
    arg: "USER",
    brief: "user for the test login, or for --compare (default: sr_check_user)",
  },
  dbname: { short: "d", arg: "NAME", brief: "database to log in to (default: sr_check_database)" },
  compare: { brief: "native replication: find tables and sequences that differ between nodes" },
  json: { brief: "print one JSON document" },
  help: { short: "?", brief: "print this help" },
} as const;
type Options = Values<typeof flags>;

export const doctorCommand: Command<typeof flags> = defineCommand({
  name: "pgpool doctor",
  brief: "diagnose the configuration, the servers and the running pgpool",
  usage: [
    "[-f FILE] [-c NAME=VALUE]... [-U USER] [-d NAME] [--compare] [--json]",
    "[OPTION]... URL...",
  ],
  flags,
  notes: `Without -f or URLs, it examines the default pgpool.conf or, if that has no servers, the files
that "pgpool init" wrote to the current directory, or this user's pgpool that was started from URLs.
URLs are interpreted as by "pgpool serve".

Uses the pool_hba.conf and pcp.conf of the running pgpool, or else those that a start would. The
password for -U comes from PGPASSWORD or pool_passwd. --compare reads every table in full, and
resolves an unclean stop if the nodes match. The exit code is 1 after a finding under Outage,
Data integrity or Failover. Advice on statements needs track_statements, and covers those that the
user sees in SHOW pool_statements. Advice on isolation work covers about the last ten minutes.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, operands, call) {
    maskProcessTitle();
    rejectUrl(values.dbname);
    const error = urlUsageError(values, operands);
    if (error !== undefined) return usageError(doctorCommand, call, error);
    const { files, instance } = await findTarget(values, operands.filter(looksLikeUrl), call);
    const found = [
      ...(await runChecks(files, instance, values)),
      ...instanceAdvice(instance, files),
    ];
    // Several checks report an unreachable server.
    const advice = sortBySeverity([...new Map(found.map((each) => [each.message, each])).values()]);
    call.out(values.json ? formatAdviceJson(advice) : formatAdvice(advice));
    return verdictOf(advice) === "ok" ? 0 : 1;
  },
});

/** Never quotes an operand, which may contain a password. */
function urlUsageError(options: Options, operands: readonly string[]): string | undefined {
  const hasUrls = operands.some(looksLikeUrl) || options["url-file"] !== undefined;
  if (!hasUrls) return options.endpoints && "--endpoints requires URLs";
  if (!operands.every(looksLikeUrl)) return "expected a URL such as postgres://user@host/database";
  if (options["config-file"] !== undefined) return "a URL cannot be combined with -f";
  return undefined;
}

async function runChecks(
  files: ServerFiles,
  instance: Instance,
  options: Options,
): Promise<readonly Advice[]> {
  const { findings, loaded } = checkFiles(files);
  const advice = findings.flatMap(adviceOf);
  if (loaded === undefined || findings.some(({ severity }) => severity === "ERROR")) return advice;
  const isReplicated = replicates({ mode: loaded.config.backend_clustering_mode });
  if (options.compare && !isReplicated) {
    const modes = "native_replication or snapshot_isolation";
    throw new CommandFailure(`--compare requires backend_clustering_mode = ${modes}`, {
      exitCode: 2,
    });
  }
  // Without a pid file, the ports of a running pgpool would be reported as conflicts.
  const hasPidFile = instance.kind !== "unknown" && loaded.config.pid_file_name !== "";
  if (hasPidFile && files.input?.urlSetup === undefined)
    advice.push(...(await checkStart(loaded.config, files.configFile)).flatMap(adviceOf));
  const { config, error } = await tryDiscoverServers(loaded, files);
  if (error !== undefined) return [...advice, ...adviceOf(error)];
  const deps = createProbeDeps(
    isReplicated ? config : withoutDetachedNodes(config, instance),
    files,
  );
  const [logins, foreign, { advice: servers, lockWaiters }, failover] = await Promise.all([
    checkLogins(deps, files),
    checkForeignServers(deps),
    serverAdvice(deps, (instance.kind === "running" && instance.state?.comparedSettings) || []),
    checkFailover(deps),
  ]);
  advice.push(
    ...[...logins, ...foreign].flatMap(adviceOf),
    ...servers,
    ...failover,
    ...missingScripts(config),
  );
  advice.push(...openFileWarnings(config).flatMap((each) => adviceOf({ ...each, impact: "load" })));
  if (instance.kind === "running") {
    const client: Options = options.compare ? {} : options;
    const mustAuthenticate = client.username !== undefined;
    const listen = instance.state?.listen ?? config;
    const login = loginOf(config, client);
    advice.push(...(await checkAsClient(deps, listen, login, { mustAuthenticate, lockWaiters })));
  }
  if (isReplicated) advice.push(...(await consistencyAdvice(deps, files, options)));
  return advice;
}

function loginOf(config: Config, { username, dbname }: Options): InternalLogin {
  const login = { ...srCheckLogin(config), database: dbname ?? clientDatabase(config) };
  if (username === undefined) return login;
  const { PGPASSWORD } = process.env;
  const password = PGPASSWORD ? `TEXT${PGPASSWORD}` : "";
  return { ...login, user: username, password, parameter: "--username" };
}

/** A pools file may list sr_check_database only under an alias. */
function clientDatabase({ pools, sr_check_database: name }: Config): string {
  if (pools === undefined || pools.databases.has(name) || pools.databases.has("*")) return name;
  return pools.databases.entries().find(([, { dbname }]) => dbname === name)?.[0] ?? name;
}

const QUERY_TIMEOUT_MS = 10_000;

async function serverAdvice(
  deps: ProbeDeps,
  customSettings: readonly string[],
): Promise<{ readonly advice: readonly Advice[]; readonly lockWaiters: LockWaiterCounts }> {
  const config = deps.config();
  const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal: new AbortController().signal };
  const failures: Advice[] = [];
  const locks: Advice[] = [];
  const reports = new Map<string, LockReport>();
  const lockWaiters = new Map<NodeId, number>();
  const infos = config.backends.filter(isUsed).map((backend) =>
    withBackend(deps, backend.id, srCheckLogin(config), limit, async (server) => {
      const info = await readServerInfo(server, backendName(backend), customSettings);
      const report = await readLockReport(deps, server, limit.signal);
      reports.set(info.name, report);
      lockWaiters.set(
        backend.id,
        report.chains.reduce((sum, { waiting }) => sum + waiting, 0),
      );
      return info;
    }).catch((error: unknown) => {
      failures.push(...failureAdvice(config, backend, error));
      if (isServerFull(error)) {
        // Lock waits often fill a server, and a larger pool could not connect anyway.
        lockWaiters.set(backend.id, Number.POSITIVE_INFINITY);
        locks.push({
          impact: "note",
          message: `could not check locks on ${backendName(backend)}: it has no free connection`,
          fix: "Its pools were not analyzed either. SHOW pool_holders lists their statements.",
        });
      }
      return [];
    }),
  );
  const servers = (await Promise.all(infos)).flat();
  const primary = servers.find(({ inRecovery }) => !inRecovery)?.node;
  for (const [name, report] of reports)
    locks.push(...lockAdvice(name, await traceToPrimary(deps, report, primary, limit.signal)));
  return {
    advice: [...failures, ...locks, ...diagnose(config, servers, customSettings)],
    lockWaiters,
  };
}

function failureAdvice(config: Config, backend: BackendConfig, error: unknown): readonly Advice[] {
  const failure = loginFailure(backend, srCheckLogin(config), error);
  const needsPrimary =
    config.backend_clustering_mode === "streaming_replication" &&
    config.backends.filter(isUsed).length > 1;
  if (failure.severity === "WARNING" && config.backend_clustering_mode === "raw") {
    const hint = "To inspect the server's settings too, add -c sr_check_user=NAME.";
    return adviceOf({ ...failure, hint, impact: "note" });
  }
  const isOptional = failure.severity === "WARNING" && !needsPrimary;
  return adviceOf({ ...failure, impact: isOptional ? "monitoring" : "outage" });
}

async function consistencyAdvice(
  deps: ProbeDeps,
  { configFile }: ServerFiles,
  options: Options,
): Promise<readonly Advice[]> {
  const config = deps.config();
  let markers: readonly string[] = [];
  try {
    markers = staleMarkers(workDirectory(dirname(configFile), config.work_dir));
  } catch {
    // An inaccessible work_dir has been reported already.
  }
  const warning = uncleanStopWarning(config, markers);
  const unresolved = warning === undefined ? [] : adviceOf({ ...warning, impact: "data" });
  if (!options.compare) return unresolved;
  const differences = await compareNodes(deps, loginOf(config, options));
  if (differences.length > 0) return [...differences, ...unresolved];
  for (const marker of markers) rmSync(marker, { force: true });
  const fix =
    warning === undefined ? "" : "The unclean stop is resolved, so reads can use all nodes again.";
  return [{ impact: "note", message: "all tables and sequences match on all nodes", fix }];
}

function adviceOf({
  severity,
  message,
  detail,
  hint,
  context,
  impact,
}: Finding): readonly Advice[] {
  if (severity !== "ERROR" && severity !== "WARNING") return [];
  return [
    {
      impact: impact ?? (severity === "ERROR" ? "outage" : "configuration"),
      message: context ? `${message} (${context})` : message,
      fix: [detail, hint].filter((text) => text !== undefined).join("\n"),
    },
  ];
}

const scripts = [
  ...(["failover_command", "failback_command", "follow_primary_command", "fence_command"] as const),
  ...(["wd_escalation_command", "wd_de_escalation_command"] as const),
] as const;

/** Finds commands whose absolute path is not an executable file. */
function missingScripts(config: Config): readonly Advice[] {
  return scripts.flatMap((name): readonly Advice[] => {
    const [program = ""] = config[name].trim().split(/\s+/);
    if (!program.startsWith("/")) return [];
    const problem = problemOf(program);
    if (problem === undefined) return [];
    const message = `${name} cannot run: ${program} ${problem}`;
    return [{ impact: "failover", message, fix: `Fix the path, or run chmod +x ${program}.` }];
  });
}

function problemOf(program: string): string | undefined {
  try {
    if (!statSync(program).isFile()) return "is not a regular file";
    accessSync(program, constants.X_OK);
    return undefined;
  } catch (error) {
    const { code } = error as { readonly code?: string };
    return code === "ENOENT" ? "does not exist" : "is not executable";
  }
}
