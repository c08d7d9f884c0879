/**
 * The program `pgpool` with the options of Pgpool-II: start, `stop`, `reload` and `check`. `pgpool serve`
 * starts the server in the foreground.
 */

import { resolve } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../core/base/errors.ts";
import { versionLine } from "../../core/base/version.ts";
import type { ConfigMessage } from "../../core/config/conf_file.ts";
import { looksLikeUrl } from "../../core/config/connection_url.ts";
import { parseOverrides } from "../../core/config/overrides.ts";
import type { Config } from "../../core/config/schema.ts";
import { configuredAuthFile, locateAuthFile } from "../cli/auth_files.ts";
import { callControl, type LocalServer } from "../cli/control_socket.ts";
import { defaultConfigDir, defaultKeyFile } from "../cli/default_paths.ts";
import { CommandFailure, logLine } from "../cli/failure.ts";
import {
  type ConfigLocation,
  loadStartupConfig,
  locateConfig,
  pidFileOf,
  pidFilePath,
  runningPidFile,
  setFlag,
} from "../cli/load_config.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  parseOptions,
  unknownCommand,
  usageError,
  type Values,
} from "../cli/options.ts";
import {
  checkNotRunning,
  commandLineOf,
  isAlive,
  readPidFile,
  removePidFile,
} from "../cli/pid_file.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { serverName } from "../cli/self.ts";
import type { UrlFile } from "../server/auth/url_file.ts";
import type { Description } from "../server/control_service.ts";
import { isDaemon, reportStarted, startDaemon } from "../server/process/daemon.ts";
import type { ObservedCluster } from "../server/process/timeline_store.ts";
import { switchUser } from "../server/switch_user.ts";
import { findPredecessor, isSuccessor } from "../server/upgrade/predecessor.ts";
import type { ServerFiles } from "./check.ts";
import { findUrlServer, withInitConfig } from "./implied_server.ts";

const configDir = defaultConfigDir();

export const serverFlags = {
  "hba-file": {
    short: "a",
    arg: "FILE",
    brief: `pool_hba.conf (default: hba_file, else ${configDir}/pool_hba.conf)`,
    group: "Files",
  },
  "config-file": {
    short: "f",
    arg: "FILE",
    brief: `pgpool.conf or pgbouncer.ini (default: ${configDir}/pgpool.conf)`,
    group: "Files",
  },
  "pcp-file": {
    short: "F",
    arg: "FILE",
    brief: `pcp.conf (default: pcp_file, else ${configDir}/pcp.conf)`,
    group: "Files",
  },
  "key-file": {
    short: "k",
    arg: "FILE",
    brief: "key of AES entries in pool_passwd (default: $PGPOOLKEYFILE, else ~/.pgpoolkey)",
    group: "Files",
  },
  set: { ...setFlag, group: "Start" },
  "clear-oidmaps": {
    short: "C",
    brief: "clear the query cache's OID maps in memcached",
    group: "Start",
  },
  "discard-status": {
    short: "D",
    brief: "start with every node up instead of reading pgpool_status",
    group: "Start",
  },
  debug: { short: "d", brief: "log at debug1 at least; show stack traces", group: "Start" },
  "debug-assertions": { short: "x", brief: "accepted for compatibility", group: "Start" },
  "dont-detach": { short: "n", brief: "stay in the foreground", group: "Start" },
} as const;

const checkFlags = {
  check: { short: "t", brief: "same as the check command", group: "Check" },
  connect: { brief: "also test the login to each server", group: "Check" },
  "files-only": { brief: "do not test ports and directories", group: "Check" },
} as const;

const commonFlags = {
  help: { short: "h", brief: "print this help", group: "Common" },
  version: { short: "v", brief: "print the version", group: "Common" },
} as const;

const pgpoolFlags = {
  ...serverFlags,
  mode: {
    short: "m",
    arg: "MODE",
    brief: "smart (wait for clients to disconnect), fast or immediate (do not wait)",
    group: "Stop",
  },
  ...checkFlags,
  ...commonFlags,
} as const;

const serveFlags = {
  ...serverFlags,
  port: {
    short: "p",
    arg: "PORT",
    brief: "listen for clients on this port; same as -c port=PORT",
    lowPriority: true,
  },
  "url-file": { arg: "FILE", brief: "read URLs from FILE, one per line, before those given" },
  endpoints: { brief: "the URLs are a writer endpoint, then reader endpoints" },
  ...commonFlags,
} as const;

type ServerValues = Values<typeof serverFlags>;
type PgpoolValues = Values<typeof pgpoolFlags>;

/** The arguments of -c, followed by the setting for --port. */
function settingsOf({ set = [], port }: Pick<Values<typeof serveFlags>, "set" | "port">) {
  if (port === undefined) return set;
  // The error for an invalid value would show the password.
  if (looksLikeUrl(port)) throw new ConfigError("--port expects a port number, not a URL");
  return [...set, `port=${port}`];
}

const pathsNote = `The default configuration directory is the first that exists of PREFIX/etc (for PREFIX/bin/pgpool),
/etc/pgpool2 and /usr/local/etc. Paths in pgpool.conf are relative to its directory. A pool_hba.conf
or pcp.conf that is missing from the default directory is read from there too.
`;

export const pgpoolCommand: Command<typeof pgpoolFlags> = defineCommand({
  name: "pgpool",
  brief: "connection pooling, load balancing and failover for PostgreSQL",
  example: "serve postgres://app:secret@localhost:5432/appdb",
  usage: [
    "[-f FILE] [-F FILE] [-a FILE] [-k FILE] [-n] [-D] [-C] [-d] [-x] [-c NAME=VALUE]...",
    "[-f FILE] [-F FILE] [-a FILE] [-m MODE] stop",
    "[-f FILE] [-F FILE] [-a FILE] reload",
    "[-f FILE] [-F FILE] [-a FILE] [-k FILE] [--connect] [--files-only] check",
    "serve|md5|enc|setup|install|install-functions|upgrade|pcp|console|watchdog|doctor|import|init|rejoin|move|version [OPTION]...",
    "help [COMMAND]",
  ],
  flags: pgpoolFlags,
  version: versionLine,
  notes: `Commands:
  serve      run the server in the foreground, from connection URLs or from files
  init       write a configuration for connection URLs
  check      validate the configuration
  doctor     diagnose the configuration, the servers and the running pgpool
  reload     reload the configuration
  stop       stop the server
  upgrade    restart without dropping clients
  rejoin     make an old primary or an empty directory a standby
  move       move the clients to another cluster by logical replication
  import     convert a PgBouncer configuration
  md5, enc   hash or encrypt passwords for pcp.conf and pool_passwd
  setup      create a test cluster in the current directory
  install    install the binary, command links and sample files
  install-functions
             create the SQL functions for online recovery
  pcp        administer a running pgpool
  console    run admin console commands
  watchdog   inspect or set up a watchdog cluster
  completion print shell completions or the manual page
  version    print the version and the compatible Pgpool-II version

Without -f, and if the default configuration has no server, check, reload, stop and upgrade use the
files that "pgpool init" wrote to the current directory. Otherwise check and reload use this user's
pgpool that was started from URLs; if there are several, PGPOOL_PARAMS_PORT selects one.

${pathsNote}`,
  versionTo: "stderr",
  misuse: { show: "usage", to: "stderr", exitCode: 1 },
  errorStyle: "bsd",
  async run(given, operands, call) {
    maskProcessTitle();
    const mode = given.mode ?? "smart";
    const signal = stopSignal(mode);
    if (signal === undefined) return usageError(pgpoolCommand, call, `unknown mode "${mode}"`);
    const [verb = given.check ? "check" : "start"] = operands;
    const error = operandError(call.program, operands);
    if (error !== undefined) {
      call.err(error);
      return 1;
    }
    const values = verb === "start" ? given : await withInitConfig(given);
    const location = locateConfig(values);
    const { configFile, input } = location;
    switch (verb) {
      case "check":
        return await check(values, call);
      case "stop": {
        const { pidFile, messages } = pidFileOf(configFile, input);
        printWarnings(messages, call);
        if (!input.isPgbouncer) return await stop(pidFile, signal, call);
        requirePidFile(pidFile);
        // In PgBouncer mode SIGINT waits for transactions, and a second SIGTERM ends the wait.
        if (signal === "SIGTERM") return await stop(pidFile, signal, call, { repeats: false });
        return await stop(pidFile, "SIGQUIT", call);
      }
      case "reload":
        return await reload(values, call);
      default: {
        const config = loadStartupConfig(configFile, input);
        return values["dont-detach"] || isDaemon() || isSuccessor()
          ? await start(values, location, config, call)
          : await detach(values, pidFilePath(configFile, config), call);
      }
    }
  },
});

const verbs = ["stop", "reload", "check"];
const subcommands = ["serve", "upgrade", "md5", "enc", "setup", "install", "install-functions"];
const commands = [
  ...verbs,
  ...subcommands,
  "pcp",
  "console",
  "watchdog",
  "doctor",
  "import",
  "init",
  "rejoin",
  "move",
  "version",
  "help",
];

/** Undefined if the operands are valid. */
function operandError(program: string, [verb, extra]: readonly string[]): string | undefined {
  if (verb === undefined) return undefined;
  if ([verb, extra ?? ""].some(looksLikeUrl)) {
    return `${program}: only "${program} serve", "${program} init" and "${program} doctor" accept a connection URL\n`;
  }
  if (verbs.includes(verb)) {
    return extra === undefined
      ? undefined
      : `${program}: unexpected argument "${extra}" after "${verb}"\n`;
  }
  return commands.includes(verb)
    ? `${program}: the command "${verb}" must precede all options\n`
    : unknownCommand(program, verb, commands);
}

/** `pgpool serve`. */
export const serveCommand: Command<typeof serveFlags> = defineCommand({
  name: "serve",
  brief: "run the server in the foreground",
  usage: ["[OPTION]...", "[OPTION]... postgres://USER:PASSWORD@HOST:PORT/DATABASE [URL]..."],
  flags: serveFlags,
  version: versionLine,
  notes: `With a URL, no file is needed: pgpool listens on localhost:9999 in transaction mode and admits that
user. Further URLs add standbys. PGPASSWORD, ~/.pgpass and PGSSLMODE work as in libpq.

${pathsNote}`,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(given, operands, call) {
    maskProcessTitle();
    const values = { ...given, set: settingsOf(given) };
    if (operands.length > 0 || values["url-file"] !== undefined)
      return await serveUrls(values, operands, call);
    if (values.endpoints) return usageError(serveCommand, call, "--endpoints requires URLs");
    const location = locateConfig(values);
    const config = loadStartupConfig(location.configFile, location.input);
    return await start(values, location, config, call);
  },
});

async function serveUrls(
  values: Values<typeof serveFlags>,
  urls: readonly string[],
  call: Invocation,
): Promise<number> {
  if (!urls.every(looksLikeUrl)) {
    // The argument is not quoted, because it may contain a password.
    return usageError(serveCommand, call, "expected a URL such as postgres://user@host/database");
  }
  if (values["config-file"] !== undefined) {
    return usageError(
      serveCommand,
      call,
      "a URL cannot be combined with -f; set parameters with -c",
    );
  }
  const { readUrlSetup, testLogins } = await import("./url_setup.ts");
  const { createProbeDeps } = await import("./check_servers.ts");
  const { UrlFile } = await import("../server/auth/url_file.ts");
  const { tryLogin } = await import("../server/auth/url_login.ts");
  const locate = (fromFile: readonly string[]) =>
    locateConfig(
      values,
      readUrlSetup([...fromFile, ...urls], values.set ?? [], call, {
        hasEndpoints: values.endpoints === true,
      }),
    );
  const path = values["url-file"];
  const urlFile: UrlFile | undefined =
    path === undefined
      ? undefined
      : new UrlFile(path, {
          inputOf: (fromFile) => locate(fromFile).input,
          tryLogin: (input, login) => {
            const config = loadStartupConfig(location.configFile, input);
            return tryLogin(createProbeDeps(config, { ...files, input }), login);
          },
          testLogins: (input) =>
            testLogins(
              loadStartupConfig(location.configFile, input),
              { ...files, input },
              { ...call, err: () => {} },
              { allowsUnreachable: true },
            ),
        });
  const location = locate(urlFile?.urls ?? []);
  const config = loadStartupConfig(location.configFile, location.input);
  const files = filesOf(values, location);
  const tested = await testLogins(config, files, call, { allowsUnreachable: true });
  if (tested.foundEndpoints && !values.endpoints) {
    // An upgrade reuses these arguments, and by then the reader may lead to a standby.
    process.argv.splice(process.argv.indexOf("serve") + 1, 0, "--endpoints");
    return await serveUrls({ ...values, endpoints: true }, urls, call);
  }
  if (location.input.urlSetup?.admitsWithoutPassword && files.builtInHba !== undefined) {
    const { requireServerTrust } = await import("./url_trust.ts");
    await requireServerTrust(config, files, tested);
  }
  return await start(values, location, config, call, { observed: tested.cluster, urlFile });
}

/** Prints warnings and errors, for commands that have no log. */
function printWarnings(messages: readonly ConfigMessage[], call: Invocation): void {
  const view = { now: new Date(), pid: process.pid };
  for (const message of messages) {
    if (message.severity !== "WARNING" && !isError(message)) continue;
    const lines = formatFinding(message).trimEnd().split("\n");
    for (const line of lines) call.err(`${logLine(line, view)}\n`);
  }
}

function filesOf(values: ServerValues, location: ConfigLocation) {
  const hbaFile = values["hba-file"] ?? configuredAuthFile("hba_file", location);
  if (hbaFile !== undefined && location.input.isPgbouncer) {
    throw new ConfigError("pool_hba.conf cannot be combined with a PgBouncer configuration", {
      hint: "Set auth_type = hba and auth_hba_file instead.",
    });
  }
  return {
    ...location,
    hbaFile: resolve(hbaFile ?? locateAuthFile("hba_file", location)),
    builtInHba: hbaFile === undefined ? location.input.urlSetup?.hba : undefined,
    pcpFile: resolve(values["pcp-file"] ?? locateAuthFile("pcp_file", location)),
    keyFile: resolve(values["key-file"] ?? defaultKeyFile()),
  };
}

async function start(
  values: ServerValues,
  location: ConfigLocation,
  config: Config,
  call: Invocation,
  fromUrls?: {
    readonly observed: ObservedCluster | undefined;
    readonly urlFile: UrlFile | undefined;
  },
): Promise<number> {
  const pidFile = pidFilePath(location.configFile, config);
  const predecessor = await findPredecessor();
  const refusal = predecessor === undefined ? checkNotRunning(pidFile, call.err) : undefined;
  if (refusal !== undefined) {
    call.err(refusal.text);
    return refusal.exitCode;
  }
  const isFirst = predecessor === undefined; // an upgrade keeps the status and the cache
  const { builtIn, isPgbouncer = false } = location.input;
  const { serve } = await import("../server/serve.ts");
  const preloadedTls = switchUser(config, location);
  return await serve({
    ...filesOf(values, location),
    preloadedTls,
    ...fromUrls,
    discardStatus: isFirst && values["discard-status"] === true,
    clearOidmaps: isFirst && values["clear-oidmaps"] === true,
    debug: values.debug === true,
    foreground: !isDaemon(),
    ...(isDaemon() ? { onStarted: () => reportStarted(builtIn !== undefined || isPgbouncer) } : {}),
    predecessor,
  });
}

/** Starts the server in the background, and prints startup errors. */
async function detach(values: ServerValues, pidFile: string, call: Invocation): Promise<number> {
  if (pidFile === "") {
    throw new ConfigError("running in the background requires a pid file", {
      hint: 'Set pid_file_name (pidfile in pgbouncer.ini), or use "pgpool serve" to run in the foreground.',
    });
  }
  const found = readPidFile(pidFile);
  if (found.kind === "running") {
    const refusal = checkNotRunning(pidFile, call.err);
    call.err(refusal?.text ?? "");
    return refusal?.exitCode ?? 1;
  }
  const args = serverName === "pgpool" ? daemonArgs(values) : process.argv.slice(2);
  return await startDaemon(args, call.err);
}

/** The given options with absolute paths, since the detached process leaves the current directory. */
export function daemonArgs(values: ServerValues): readonly string[] {
  return Object.entries(values)
    .filter(([name]) => Object.hasOwn(serverFlags, name)) // `-m` is for `stop` only
    .flatMap(([name, value]) => {
      if (value === true) return `--${name}`;
      if (typeof value === "string") return `--${name}=${resolve(value)}`;
      return value.map((item) => `--${name}=${item}`);
    });
}

type StopSignal = "SIGTERM" | "SIGINT" | "SIGQUIT";

/** As in Pgpool-II, only the first letter of the mode counts. */
export function stopSignal(mode: string): StopSignal | undefined {
  if (mode.startsWith("s")) return "SIGTERM";
  if (mode.startsWith("f")) return "SIGINT";
  return mode.startsWith("i") ? "SIGQUIT" : undefined;
}

const stopPollMs = 50;
const dotEveryMs = 1000;
const repeatEveryMs = 5000;

/** No timeout, as in Pgpool-II: a smart shutdown waits for all clients to disconnect. */
async function stop(
  pidFile: string,
  signal: StopSignal,
  call: Invocation,
  { repeats } = { repeats: true },
): Promise<number> {
  const stopText = (of: number) => `could not stop process with pid: ${of}`;
  const pid = serverPid(pidFile, stopText, 3);
  sendSignal(pid, signal, stopText(pid), 3);
  const text = `LOG:  stop request sent to pgpool (pid: ${pid}). waiting for termination...`;
  call.err(`${logLine(text, { now: new Date(), pid: process.pid })}\n.`);
  for (let waitedMs = stopPollMs; isAlive(pid); waitedMs += stopPollMs) {
    await delay(stopPollMs);
    if (waitedMs % dotEveryMs === 0) call.err(".");
    if (repeats && waitedMs % repeatEveryMs === 0) resendSignal(pid, signal);
  }
  call.err("done.\n");
  removePidFile(pidFile, pid);
  return 0;
}

function resendSignal(pid: number, signal: StopSignal): void {
  try {
    process.kill(pid, signal);
  } catch {
    // The server has exited.
  }
}

/** Validates the files, signals the server, and waits for the result. */
async function reload(values: PgpoolValues, call: Invocation): Promise<number> {
  const urlServer = await findUrlServer(values);
  if (urlServer !== undefined) return await reloadByControlSocket(urlServer, call);
  const reloadText = (of: number) => `could not reload configuration file pid: ${of}`;
  const pidFile = runningPidFile(values);
  const found = readPidFile(pidFile);
  // Validate first, since a truncated file may lack pid_file_name.
  if (!(await validateFiles(values, found.kind === "running" ? found.pid : undefined, call))) {
    call.err("Reload failed; the previous configuration is still in effect.\n");
    return 1;
  }
  if (locateConfig(values).input.isPgbouncer) requirePidFile(pidFile);
  const pid = serverPid(pidFile, reloadText, 1);
  const { confirmReload, readRuntimeState } = await import("../server/process/runtime_state.ts");
  const before = readRuntimeState(pidFile, pid);
  sendSignal(pid, "SIGHUP", reloadText(pid), 1);
  if (before === undefined) return 0;
  printUnapplied((await confirmReload(pidFile, before)).unapplied, call);
  return 0;
}

async function reloadByControlSocket({ path }: LocalServer, call: Invocation): Promise<number> {
  const { printResponse } = await import("./console.ts");
  const response = await callControl<string>(path, { kind: "console", command: "RELOAD" });
  if (!printResponse(response, { ...call, out() {} })) return 1;
  printUnapplied(
    (await callControl<Description>(path, { kind: "describe" })).state.unapplied,
    call,
  );
  return 0;
}

function printUnapplied(unapplied: readonly string[], call: Invocation): void {
  printWarnings(
    unapplied.map((message) => ({ severity: "WARNING", message })),
    call,
  );
  if (unapplied.length > 0) call.err('Run "pgpool upgrade" or restart to apply these changes.\n');
}

/** Prints the problems in the files that a reload would read. Resolves to false on an error. */
export async function validateFiles(
  values: Pick<PgpoolValues, "config-file" | "hba-file" | "set">,
  pid: number | undefined,
  call: Invocation,
): Promise<boolean> {
  const { checkFiles } = await import("./check.ts");
  const files = reloadedFiles(values, pid);
  if (files === undefined) return true;
  const { findings } = checkFiles(files);
  printWarnings(findings, call);
  return !findings.some(isError);
}

/**
 * The files that a reload reads; pcp.conf and pool_passwd are read at logins. The overrides and the
 * paths are the running server's, as `pgpool reload` may be called without them. Undefined for a
 * server that was started from URLs.
 */
function reloadedFiles(
  values: Pick<PgpoolValues, "config-file" | "hba-file" | "set">,
  pid: number | undefined,
): ServerFiles | undefined {
  const local = { ...locateConfig(values), pcpFile: undefined, keyFile: undefined };
  const running = pid === undefined ? undefined : commandLineOf(pid);
  const flags = { ...pgpoolFlags, ...serveFlags };
  const parsed = running && parseOptions({ ...pgpoolCommand, flags }, running.args);
  if (running === undefined || parsed?.kind !== "run") {
    const hbaFile = values["hba-file"] ?? configuredAuthFile("hba_file", local);
    return { ...local, hbaFile: hbaFile && resolve(hbaFile) };
  }
  if (parsed.operands.some(looksLikeUrl) || parsed.values["url-file"]) return undefined;
  const overrides = parseOverrides(running.env, settingsOf(parsed.values));
  const serverFile = values["config-file"] === undefined && parsed.values["config-file"];
  const location = serverFile
    ? locateConfig({ "config-file": resolve(running.directory, serverFile) })
    : local;
  const files = { ...local, ...location, input: { ...location.input, overrides } };
  const hbaFile = parsed.values["hba-file"] ?? locateAuthFile("hba_file", files);
  return { ...files, hbaFile: resolve(running.directory, hbaFile) };
}

/** Prints all findings. The exit code is 1 when a start or a reload would fail. */
async function check(values: PgpoolValues, call: Invocation): Promise<number> {
  const { checkFiles } = await import("./check.ts");
  const running =
    (await findUrlServer(values)) &&
    (await (await import("./doctor_target.ts")).findTarget(values, [], call));
  const files = running?.files ?? filesOf(values, locateConfig(values));
  const { findings: inFiles, loaded } = checkFiles(files);
  const findings = [...inFiles];
  if (loaded !== undefined && !inFiles.some(isError)) {
    // A running server without a pid file would seem to block its own ports.
    if (!values["files-only"] && running === undefined) {
      const { checkStart } = await import("./check_start.ts");
      findings.push(...(await checkStart(loaded.config, files.configFile)));
    }
    if (values.connect) {
      const { checkServers } = await import("./check_servers.ts");
      findings.push(...(await checkServers(loaded, files)));
    }
  }
  for (const finding of findings) call.out(formatFinding(finding));
  const errors = findings.filter(isError).length;
  const warnings = findings.filter(({ severity }) => severity === "WARNING").length;
  const subject = files.input.builtIn === undefined ? files.configFile : "configuration";
  call.out(`${subject}: ${count(errors, "error")}, ${count(warnings, "warning")}\n`);
  return errors === 0 ? 0 : 1;
}

const count = (number: number, noun: string): string =>
  `${number === 0 ? "no" : number} ${noun}${number === 1 ? "" : "s"}`;

const isError = ({ severity }: ConfigMessage): boolean => severity === "ERROR";

function formatFinding({ severity, message, detail, hint, context }: ConfigMessage): string {
  const lines = [
    [severity, message],
    ["DETAIL", detail],
    ["HINT", hint],
    ["CONTEXT", context],
  ].filter(([, text]) => text !== undefined);
  return lines.map(([word, text]) => `${word}:  ${text?.replaceAll("\n", "\n\t")}\n`).join("");
}

function requirePidFile(pidFile: string): void {
  if (pidFile !== "") return;
  throw new ConfigError("cannot find the server: pidfile is not set in [pgbouncer]", {
    hint: "Use RELOAD or SHUTDOWN in the console, or send a signal.",
  });
}

/** The pid of the server. Throws when that pid belongs to another program now. */
function serverPid(pidFile: string, failure: (pid: number) => string, exitCode: number): number {
  const found = readPidFile(pidFile);
  const pid = found.kind === "missing" ? undefined : found.pid;
  if (pid === undefined) throw new CommandFailure("could not read pid file", { exitCode });
  if (found.kind === "stale" && isAlive(pid)) {
    throw new CommandFailure(failure(pid), {
      detail: "the pid now belongs to another program",
      exitCode,
    });
  }
  return pid;
}

function sendSignal(pid: number, signal: NodeJS.Signals, failure: string, exitCode: number): void {
  try {
    process.kill(pid, signal);
  } catch (error) {
    const denied = error instanceof Error && "code" in error && error.code === "EPERM";
    const detail = denied ? "Operation not permitted" : "No such process";
    throw new CommandFailure(failure, { detail, exitCode, cause: error });
  }
}
