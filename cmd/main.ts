/**
 * Entry point of the multi-call binary. A symlink with a Pgpool-II program name (`pg_md5`,
 * `pcp_node_info`) runs that program, and `pgbouncer` takes PgBouncer's command line.
 * `pgpool` runs a subcommand, or else the server. Commands are
 * loaded lazily, so that `--version` is fast.
 */
import { basename } from "node:path";
import { closestMatch } from "../core/base/closest_match.ts";
import { versionLine } from "../core/base/version.ts";
import { type ClassicName, consoleNames, pcpNames } from "./cli/classic_names.ts";
import { type CommandEntry, type CommandSpec, completionCommand } from "./cli/completion.ts";
import { describeFailure } from "./cli/failure.ts";
import {
  type Command,
  type Flags,
  helpText,
  type Invocation,
  runCommand,
  unknownCommand,
} from "./cli/options.ts";
import { isCompiled, pamHelperSubcommand, workerSubcommand } from "./cli/self.ts";
import type { WorkerFiles } from "./server/worker.ts";

type Call = Omit<Invocation, "program"> & {
  /** Includes the path. */
  readonly argv0: string;
  readonly args: readonly string[];
};

type Program = {
  /** The name of the link in bin/, for programs that Pgpool-II has. */
  readonly classic?: ClassicName;
  /** The subcommand path after `pgpool`. */
  readonly words: readonly string[];
  readonly run: (args: readonly string[], call: Invocation) => Promise<number>;
  /** For completions and the manual page. */
  readonly options: () => Promise<CommandSpec>;
};

const lazyCommand = <F extends Flags>(
  load: () => Promise<Command<F>>,
): Pick<Program, "run" | "options"> => ({
  run: async (args, call) => await runCommand(await load(), args, call),
  options: load,
});

const pcpPrograms: readonly Program[] = pcpNames.map((name) => ({
  classic: `pcp_${name}`,
  words: ["pcp", name],
  ...lazyCommand(async () => (await import("./pcp/pcp.ts")).pcpCommand(name)),
}));

const programs: readonly Program[] = [
  {
    classic: "pg_md5",
    words: ["md5"],
    ...lazyCommand(async () => (await import("./commands/password.ts")).md5Command),
  },
  {
    classic: "pg_enc",
    words: ["enc"],
    ...lazyCommand(async () => (await import("./commands/password.ts")).encCommand),
  },
  {
    classic: "pgpool_setup",
    words: ["setup"],
    ...lazyCommand(async () => (await import("./setup/setup.ts")).setupCommand),
  },
  {
    classic: "wd_cli",
    words: ["watchdog", "cli"],
    ...lazyCommand(async () => (await import("./commands/watchdog_cli.ts")).wdCliCommand),
  },
  {
    words: ["watchdog", "info"],
    ...lazyCommand(async () => (await import("./commands/watchdog_cli.ts")).infoCommand),
  },
  {
    words: ["watchdog", "inform"],
    ...lazyCommand(async () => (await import("./commands/watchdog_cli.ts")).informCommand),
  },
  {
    classic: "watchdog_setup",
    words: ["watchdog", "setup"],
    options: async () => (await import("./setup/watchdog_setup.ts")).watchdogSetupCommand,
    run: async (args, call) => {
      const { watchdogSetupCommand, withDelegateIp } = await import("./setup/watchdog_setup.ts");
      return await runCommand(watchdogSetupCommand, withDelegateIp(args), call);
    },
  },
  {
    words: ["upgrade"],
    ...lazyCommand(async () => (await import("./commands/upgrade.ts")).upgradeCommand),
  },
  {
    words: ["doctor"],
    ...lazyCommand(async () => (await import("./commands/doctor.ts")).doctorCommand),
  },
  {
    words: ["console"],
    ...lazyCommand(async () => (await import("./commands/console.ts")).consoleCommand),
  },
  {
    words: ["import"],
    ...lazyCommand(async () => (await import("./commands/import.ts")).importCommand),
  },
  {
    words: ["init"],
    ...lazyCommand(async () => (await import("./commands/init.ts")).initCommand),
  },
  {
    words: ["rejoin"],
    ...lazyCommand(async () => (await import("./commands/rejoin.ts")).rejoinCommand),
  },
  {
    words: ["move"],
    ...lazyCommand(async () => (await import("./commands/move.ts")).moveCommand),
  },
  ...pcpPrograms,
  ...consoleNames.map((name) => ({
    words: ["pcp", name],
    ...lazyCommand(async () => (await import("./pcp/pcp.ts")).pcpCommand(name)),
  })),
  {
    words: ["pcp", "statements"],
    ...lazyCommand(async () => (await import("./pcp/statements.ts")).statementsCommand),
  },
  ...(["block_statement", "unblock_statement", "blocked_statements"] as const).map((name) => ({
    words: ["pcp", name],
    ...lazyCommand(async () => (await import("./pcp/blocks.ts")).blockCommands[name]),
  })),
  {
    words: ["pcp", "status"],
    ...lazyCommand(async () => (await import("./pcp/status.ts")).statusCommand),
  },
];

const serveProgram = lazyCommand(async () => (await import("./commands/pgpool.ts")).serveCommand);
const installProgram = lazyCommand(async () => (await import("./setup/install.ts")).installCommand);
const installFunctionsProgram = lazyCommand(
  async () => (await import("./setup/install_functions.ts")).installFunctionsCommand,
);
const pgpoolProgram = lazyCommand(async () => (await import("./commands/pgpool.ts")).pgpoolCommand);
const pgbouncerProgram = lazyCommand(
  async () => (await import("./commands/pgbouncer.ts")).pgbouncerCommand,
);

/** Every command with its options, for completions and the manual page. */
export const describeCommands = async (): Promise<readonly CommandEntry[]> => {
  const all: readonly Pick<Program, "words" | "classic" | "options">[] = [
    { words: [], ...pgpoolProgram },
    { words: ["serve"], ...serveProgram },
    { words: ["install"], ...installProgram },
    { words: ["install-functions"], ...installFunctionsProgram },
    ...programs,
  ];
  return await Promise.all(
    all.map(async ({ words, classic, options }) => ({ words, classic, command: await options() })),
  );
};

const completion = lazyCommand(async () => completionCommand(describeCommands));

const invalidPcp: Program["run"] = async (_, call) => {
  call.err(`${call.program} is a invalid PCP utility\n`);
  const suggestion = closestMatch(call.program.slice("pcp_".length), subcommandsOf("pcp"));
  if (suggestion !== undefined) call.err(`Perhaps you meant "pgpool pcp ${suggestion}".\n`);
  return 1;
};

type Group = "pcp" | "watchdog";

const subcommandsOf = (group: Group): readonly string[] =>
  programs.flatMap(({ words: [first, second = ""] }) => (first === group ? [second] : []));

/** `pgpool pcp` without a command, or with --help, lists the commands. */
const groupList =
  (group: Group): Program["run"] =>
  async (args, call) => {
    const rows = (await describeCommands())
      .filter(({ words }) => words[0] === group)
      .map(({ words: [, name = ""], command }) => `  ${name.padEnd(24)}${command.brief}\n`);
    const print = args.length === 0 ? call.err : call.out;
    print(`${call.program} - administration commands

Usage:
  ${call.program} COMMAND [OPTION]...

Commands:
${rows.sort().join("")}
Run "${call.program} COMMAND --help" for the options of a command.
`);
    return args.length === 0 ? 1 : 0;
  };

/** Handles an unknown subcommand of `pgpool watchdog`. */
const invalidWatchdog: Program["run"] = async ([word = ""], call) => {
  call.err(unknownCommand("pgpool watchdog", word, subcommandsOf("watchdog")));
  return 1;
};

/** `-h` with an argument is a misplaced host option, which must not exit with 0. */
const isHelpOption = ([first, next]: readonly string[]): boolean =>
  first === "--help" || first === "-?" || (first === "-h" && next === undefined);

const version: Program["run"] = async (args, call) => {
  const spec = { brief: "print the version", usage: [""], flags: {} };
  call.out(isHelpOption(args) ? helpText(spec, call.program) : `${versionLine}\n`);
  return 0;
};

const help: Program["run"] = async (args, call) => {
  if (args.length > 0) return await main({ ...call, argv0: "pgpool", args: [...args, "--help"] });
  const { pgpoolCommand } = await import("./commands/pgpool.ts");
  call.out(helpText(pgpoolCommand, "pgpool"));
  return 0;
};

/** The server starts this process, which calls PAM. */
const pamHelper: Program["run"] = async () => {
  const { runPamHelper } = await import("../proxy/auth/pam/helper.ts");
  await runPamHelper();
  return 0;
};

/** The server starts these processes, which serve clients (`workers`). */
const worker: Program["run"] = async ([files = ""]) => {
  const { runWorker } = await import("./server/worker.ts");
  await runWorker(JSON.parse(files) as WorkerFiles);
  return 0;
};

/** The selected program, its name in messages, and its arguments. */
type ResolvedProgram = {
  readonly program: string;
  readonly run: Program["run"];
  readonly args: readonly string[];
  /** The form of error messages: that of the server's log, or `program: message`. */
  readonly style: "log" | "plain";
};

/** Dispatches on the executable name, then on the leading arguments. */
export function resolveProgram(argv0: string, args: readonly string[]): ResolvedProgram {
  const name = basename(argv0);
  const classic = programs.find((program) => program.classic === name);
  if (classic !== undefined) return { program: name, run: classic.run, args, style: "plain" };
  if (name === "pgbouncer") return { program: name, run: pgbouncerProgram.run, args, style: "log" };
  if (name.startsWith("pcp_")) return { program: name, run: invalidPcp, args, style: "plain" };

  const named = programs.find(({ words }) =>
    words.every((word, at) => normalizedArg(args, at) === word),
  );
  if (named !== undefined) {
    const program = `pgpool ${named.words.join(" ")}`;
    return { program, run: named.run, args: args.slice(named.words.length), style: "plain" };
  }
  const rest = args.slice(1);
  switch (args[0]) {
    case "serve":
      return { program: "pgpool serve", run: serveProgram.run, args: rest, style: "log" };
    case "install":
      return { program: "pgpool install", run: installProgram.run, args: rest, style: "plain" };
    case "install-functions":
      return {
        program: "pgpool install-functions",
        run: installFunctionsProgram.run,
        args: rest,
        style: "plain",
      };
    case "pcp":
    case "watchdog": {
      const group = args[0];
      const program = `pgpool ${group}`;
      const lists = rest.length === 0 || isHelpOption(rest);
      if (lists) return { program, run: groupList(group), args: rest, style: "plain" };
      if (group === "watchdog")
        return { program, run: invalidWatchdog, args: rest, style: "plain" };
      return { program: `pcp_${rest[0] ?? ""}`, run: invalidPcp, args: rest, style: "plain" };
    }
    case "completion":
      return { program: "pgpool completion", run: completion.run, args: rest, style: "plain" };
    case "help":
      return { program: "pgpool help", run: help, args: rest, style: "plain" };
    case "version":
      return { program: "pgpool version", run: version, args: rest, style: "plain" };
    case pamHelperSubcommand:
      return { program: "pgpool pam-helper", run: pamHelper, args: rest, style: "plain" };
    case workerSubcommand:
      return { program: "pgpool worker", run: worker, args: rest, style: "log" };
    default:
      return { program: name, run: pgpoolProgram.run, args, style: "log" };
  }
}

/** `pgpool pcp` accepts `node-info` for `node_info`. */
function normalizedArg(args: readonly string[], at: number): string | undefined {
  return args[0] === "pcp" && at === 1 ? args[at]?.replaceAll("-", "_") : args[at];
}

/** Runs the chosen program and resolves to its exit code. An error becomes a message on stderr. */
export async function main(call: Call): Promise<number> {
  const { program, run, args, style } = resolveProgram(call.argv0, call.args);
  try {
    return await run(args, { program, out: call.out, err: call.err });
  } catch (error) {
    const { text, exitCode } = describeFailure(error, {
      style,
      program,
      // -d has another meaning for these programs.
      debug:
        !["pgpool import", "pgpool init", "pgbouncer"].includes(program) &&
        (args.includes("-d") || args.includes("--debug")),
      now: new Date(),
      pid: process.pid,
    });
    call.err(text);
    if (style === "log") {
      const { findPredecessor } = await import("./server/upgrade/predecessor.ts");
      await (await findPredecessor())?.reportFailure(error);
    }
    return program === "pgbouncer" ? 1 : exitCode;
  }
}

/** Exiting at once would truncate output to a slow pipe. */
async function flushAndExit(exitCode: number): Promise<never> {
  for (const stream of [process.stdout, process.stderr]) {
    await new Promise<void>((resolve) => {
      stream.once("error", () => resolve()); // the reader has closed the pipe
      stream.write("", () => resolve());
    });
  }
  process.exit(exitCode);
}

if (import.meta.main) {
  const exitCode = await main({
    argv0: isCompiled ? process.argv0 : "pgpool",
    args: process.argv.slice(2),
    out: (text) => process.stdout.write(text),
    err: (text) => process.stderr.write(text),
  });
  await flushAndExit(exitCode);
}
