/** `pgpool rejoin` makes a data directory on this host a streaming standby. */
import { join, resolve } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { type Command, defineCommand, usageError, type Values } from "../cli/options.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { Progress } from "../cli/progress.ts";
import { checkBeforeStart } from "../rejoin/before_start.ts";
import { conninfoOfUrl, findPrimary } from "../rejoin/find_primary.ts";
import { enterAsOwner, findBindir } from "../rejoin/host.ts";
import type { RejoinOptions } from "../rejoin/job.ts";
import { Journal } from "../rejoin/journal.ts";
import { majorVersionOf } from "../rejoin/layout.ts";
import { Programs } from "../rejoin/programs.ts";
import { rejoin } from "../rejoin/rejoin.ts";
import { resumeSwap } from "../rejoin/swap.ts";

const DEFAULT_TIMEOUT_SECONDS = 300;

const flags = {
  pgdata: {
    short: "D",
    arg: "DATADIR",
    brief: "the data directory, which may be empty or missing",
  },
  "discard-diverged": { brief: "discard data that may exist only in DATADIR" },
  "application-name": { arg: "NAME", brief: "the standby's name (default: unchanged)" },
  slot: {
    short: "S",
    arg: "NAME",
    brief: "replication slot to create and use (default: unchanged)",
  },
  port: { short: "p", arg: "PORT", brief: "the standby's port (default: unchanged)" },
  "config-file": { arg: "FILE", brief: "postgresql.conf, if outside DATADIR (default: detected)" },
  bindir: { arg: "DIRECTORY", brief: "location of PostgreSQL's programs (default: detected)" },
  "no-start": { brief: "leave starting the server to a service manager" },
  "before-start": {
    brief: "exit with 0 when the server may be started, after repairing it if necessary",
  },
  log: { short: "l", arg: "FILE", brief: "the server's output (default: DATADIR/server.log)" },
  timeout: {
    short: "t",
    arg: "SECONDS",
    brief: `wait for the started server to stream, or with --before-start for the other servers (default: ${DEFAULT_TIMEOUT_SECONDS})`,
  },
  help: { short: "h", brief: "print this help" },
} as const;

export const rejoinCommand: Command<typeof flags> = defineCommand({
  name: "pgpool rejoin",
  brief: "make an old primary or an empty directory a streaming standby",
  usage: ["-D DATADIR [OPTION]... URL"],
  flags,
  notes: `Run it on the server's host, as root or the owner of DATADIR. URL names a superuser, and the primary,
a host list that includes it, or pgpool. The server is stopped, repaired with pg_rewind or
pg_basebackup if necessary, and started with its own configuration. After an interruption, run the
command again.

--before-start is for ExecStartPre or a container entrypoint; URL then lists all servers. It leaves
the current primary and a healthy standby unchanged, and neither stops nor starts the server.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, [url, extra], call) {
    maskProcessTitle();
    const misuse = (message: string) => usageError(rejoinCommand, call, message);
    if (!values.pgdata) return misuse("-D DATADIR is required");
    if (url === undefined || extra !== undefined)
      return misuse("exactly one connection URL is required");
    const problem = invalidOption(values);
    if (problem !== undefined) return misuse(problem);
    const conninfo = conninfoOfUrl(url, process.env);
    const [bindir, configFile, logFile] = [values.bindir, values["config-file"], values.log].map(
      (path) => (path ? resolve(path) : undefined),
    );
    const directory = enterAsOwner(values.pgdata);
    const signal = abortOnSignals();
    const programsOf = (major?: number) =>
      new Programs(findBindir(bindir, directory, major), signal);
    const { isTTY, columns } = process.stdout;
    const progress = new Progress({ write: call.out, isTerminal: isTTY === true, width: columns });
    const isBeforeStart = values["before-start"] === true;
    const journal = new Journal(directory);
    const options: RejoinOptions = {
      directory,
      progress,
      journal,
      configFile,
      overrides: {
        applicationName: values["application-name"],
        slot: values.slot,
        port: values.port === undefined ? undefined : Number(values.port),
      },
      discardsDiverged: values["discard-diverged"] === true,
      startsServer: values["no-start"] !== true && !isBeforeStart,
      logFile: logFile ?? join(directory, "server.log"),
      timeoutSeconds: Number(values.timeout ?? DEFAULT_TIMEOUT_SECONDS),
      warn: (message) => {
        progress.end();
        call.err(`WARNING:  ${message}\n`);
      },
    };
    const run = async (): Promise<string> => {
      resumeSwap(options);
      const primary = isBeforeStart
        ? await checkBeforeStart(options, programsOf(majorVersionOf(directory)), conninfo)
        : await findPrimary(programsOf(), conninfo);
      if (typeof primary === "string") return primary;
      progress.end();
      call.out(`the primary is ${primary.name}, on timeline ${primary.history.timeline}\n`);
      return await rejoin({ ...options, primary, programs: programsOf(primary.major) });
    };
    const result = await run().finally(() => {
      progress.end();
      journal.close();
    });
    call.out(`${result}\n`);
    return 0;
  },
});

function invalidOption(values: Values<typeof flags>): string | undefined {
  const { port = "1", timeout = "1", slot = "", "application-name": name = "" } = values;
  if (!/^[1-9]\d*$/.test(port) || Number(port) > 65_535) return `invalid port "${port}"`;
  if (!/^[1-9]\d{0,6}$/.test(timeout)) return `invalid timeout "${timeout}"`;
  if (!/^[a-z0-9_]{0,63}$/.test(slot))
    return "a slot name has up to 63 lower case letters, digits and underscores";
  if (!/^[ -~]{0,63}$/.test(name)) return "an application name has up to 63 ASCII characters";
  return undefined;
}

function abortOnSignals(): AbortSignal {
  const controller = new AbortController();
  const error = new RejoinFailed("interrupted", {
    hint: "Run the command again before starting the server.",
  });
  for (const name of ["SIGINT", "SIGTERM", "SIGHUP"])
    process.once(name, () => controller.abort(error));
  return controller.signal;
}
