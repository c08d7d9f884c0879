/**
 * The pcp_* programs, or `pgpool pcp NAME`. Options match Pgpool-II, plus `--json`. Only the pcp_* names
 * keep its exit codes; `pgpool pcp` exits with 1 on every failure.
 */

import { compatibleVersion } from "../../core/base/version.ts";
import { standbyRefusal } from "../../core/failover/promotion/recorded_promotion.ts";
import {
  healthCheckJson,
  type Json,
  nodeCountJson,
  nodeInfoJson,
  poolStatusJson,
  processCountJson,
  processInfoJson,
  promotionJson,
  watchdogJson,
} from "../../core/pcp/json.ts";
import { findMissingEffect } from "../../core/pcp/node_commands.ts";
import type { PcpReply } from "../../core/pcp/reply.ts";
import { nodesOf, type OutputOptions } from "../../core/pcp/reply_records.ts";
import { integerOf, type PcpRequest, type PcpScope } from "../../core/pcp/request.ts";
import { commandText } from "../../core/reports/console/command.ts";
import { type PcpClient, PcpFailure } from "../../pcp/client.ts";
import type { consoleNames } from "../cli/classic_names.ts";
import {
  type Command,
  defineCommand,
  type Flags,
  type Invocation,
  usageError,
} from "../cli/options.ts";
import { Progress } from "../cli/progress.ts";
import {
  type ConnectionValues,
  connectionFlags,
  connectPcp,
  defaultClientDeps,
  type PcpClientDeps,
  portOf,
  reportFlags,
  withCachedPassword,
} from "./connect.ts";
import {
  healthCheckText,
  nodeCountText,
  nodeInfoText,
  poolStatusText,
  processCountText,
  processInfoText,
  watchdogText,
} from "./format.ts";
import { LOCAL_LOGIN_NOTE, withLocalLogin } from "./local_login.ts";
import { watchRecovery } from "./recovery_watch.ts";

/** Parsed options of any pcp program. */
type Args = ConnectionValues & {
  readonly [name in Operand | "mode" | "scope" | "duration"]?: string;
} & { readonly [name in Switch]?: true };

type Switch =
  "all" | "dry-run" | "force" | "gracefully" | "peers" | "switchover" | keyof typeof reportFlags;

type Program = {
  /** Without the `pcp_` prefix. */
  readonly name: string;
  readonly brief: string;
  readonly flags: Flags;
  /** The option that may also be given positionally (`pcp_node_info 0`). */
  readonly subject?: { readonly option: Operand; readonly required: boolean };
  readonly request: (args: Args) => PcpRequest;
  /** Formats the response. The default is "Command Successful". */
  readonly text?: (response: PcpReply, options: OutputOptions) => string;
  /** Printed to stderr, unless the output is JSON. */
  readonly warnings?: (response: PcpReply) => readonly string[];
  /** For commands that may take minutes. */
  readonly showsProgress?: true;
  readonly json?: (response: PcpReply, options: OutputOptions, args: Args) => Json;
};

type Operand = "node-id" | "process-id" | "watchdog-id" | "database" | "client";

const nodeFlag = { "node-id": { short: "n", arg: "NODEID", brief: "node ID" } } as const;
const allFlag = (brief: string) => ({ all: { short: "a", brief } });
const gracefullyFlag = {
  gracefully: { short: "g", brief: "wait for open transactions on the node to finish" },
} as const;
const scopeFlag = {
  scope: {
    short: "s",
    arg: "SCOPE",
    brief: "local, or cluster: every pgpool of the watchdog cluster (default: local)",
  },
} as const;

const needsNode = { option: "node-id", required: true } as const;
const nodeOf = (args: Args): string => argument(args["node-id"], "-1");
/** Normalizes a number: no spaces, plus sign or leading zeros. */
const argument = (value: string | undefined, fallback: string): string =>
  value === undefined ? fallback : String(integerOf(value) ?? value);

const scopes: { readonly [word: string]: PcpScope } = {
  c: "cluster",
  cluster: "cluster",
  l: "local",
  local: "local",
};
const scopeOf = ({ scope }: Args): PcpScope => scopes[String(scope)] ?? "local";

const modes: readonly string[] = ["s", "smart", "f", "fast", "i", "immediate"];

/** A command of PgBouncer's console, sent by PCP. */
function consoleProgram(
  name: (typeof consoleNames)[number],
  brief: string,
  subject: NonNullable<Program["subject"]> = { option: "database", required: false },
): Program {
  const { option } = subject;
  const flags: Flags =
    option === "client"
      ? { client: { short: "P", arg: "ID", brief: "client ID, from SHOW CLIENTS in the console" } }
      : { database: { short: "D", arg: "NAME", brief: "only this database" } };
  const request = (args: Args): PcpRequest => ({
    kind: "console",
    argument: commandText(name.toUpperCase(), { ...args, database: args[option] }),
  });
  return { name, brief, flags, subject, request };
}

const withFlags = (program: Program, flags: Flags): Program => ({
  ...program,
  flags: { ...program.flags, ...flags },
});

const peersFlag = { peers: { brief: "also on all peers" } } as const;
const durationFlag = {
  duration: { arg: "TIME", brief: "resume after this time, such as 30s" },
} as const;

const oneDatabase = { option: "database", required: true } as const;

function promotionRequest(args: Args): PcpRequest {
  if (args["dry-run"]) return { kind: "switchover_dry_run", argument: nodeOf(args) };
  return {
    kind: "promote_node",
    argument: nodeOf(args),
    gracefully: args.gracefully === true,
    switchover: args.switchover === true,
    ...(args.force === true && { force: true }),
  };
}

const programs: readonly Program[] = [
  withFlags(consoleProgram("pause", "finish open transactions and queue new ones"), {
    ...durationFlag,
    ...peersFlag,
  }),
  withFlags(consoleProgram("resume", "resume paused clients"), peersFlag),
  consoleProgram("disable", "reject new clients of a database", oneDatabase),
  consoleProgram("enable", "accept new clients of a database", oneDatabase),
  consoleProgram("kill", "disconnect a database's clients and pause it", oneDatabase),
  consoleProgram("kill_client", "disconnect one client", { option: "client", required: true }),
  consoleProgram("reconnect", "close server connections as they are released"),
  consoleProgram("wait_close", "wait until reconnect has closed all old connections"),
  {
    name: "reset_statements",
    brief: "reset the statement statistics",
    flags: {},
    request: () => ({ kind: "console", argument: "RESET pool_statements" }),
  },
  {
    name: "attach_node",
    brief: "attach a node to the cluster",
    flags: nodeFlag,
    subject: needsNode,
    request: (args) => ({ kind: "attach_node", argument: nodeOf(args) }),
  },
  {
    name: "detach_node",
    brief: "detach a node from the cluster",
    flags: { ...nodeFlag, ...gracefullyFlag },
    subject: needsNode,
    request: (args) => ({
      kind: "detach_node",
      argument: nodeOf(args),
      gracefully: args.gracefully === true,
    }),
  },
  {
    name: "health_check_stats",
    brief: "show the health check statistics of a node",
    flags: nodeFlag,
    subject: needsNode,
    request: (args) => ({ kind: "health_check_stats", argument: nodeOf(args) }),
    text: healthCheckText,
    json: healthCheckJson,
  },
  {
    name: "invalidate_query_cache",
    brief: "clear the query cache",
    flags: {},
    request: () => ({ kind: "invalidate_cache" }),
  },
  {
    name: "log_rotate",
    brief: "rotate the log file",
    flags: scopeFlag,
    request: (args) => ({ kind: "rotate_log", scope: scopeOf(args) }),
  },
  {
    name: "node_count",
    brief: "show the number of nodes",
    flags: {},
    request: () => ({ kind: "node_count" }),
    text: nodeCountText,
    json: nodeCountJson,
  },
  {
    name: "node_info",
    brief: "show the status of one or all nodes",
    flags: { ...nodeFlag, ...allFlag("include nodes without a host name") },
    subject: { option: "node-id", required: false },
    request: (args) => ({ kind: "node_info", argument: nodeOf(args) }),
    text: nodeInfoText,
    json: (response, options, args) =>
      nodeInfoJson(response, options, Math.max(0, Number.parseInt(nodeOf(args), 10))),
  },
  {
    name: "pool_status",
    brief: "show the current configuration",
    flags: {},
    request: () => ({ kind: "pool_status" }),
    text: poolStatusText,
    json: poolStatusJson,
  },
  {
    name: "proc_count",
    brief: "list the process IDs of the client slots",
    flags: {},
    request: () => ({ kind: "process_list" }),
    text: processCountText,
    json: processCountJson,
  },
  {
    name: "proc_info",
    brief: "show client slots and their connections",
    flags: {
      "process-id": { short: "P", arg: "PID", brief: "show only this process" },
      ...allFlag("include unused connection slots"),
    },
    subject: { option: "process-id", required: false },
    request: (args) => ({ kind: "process_info", argument: argument(args["process-id"], "0") }),
    text: processInfoText,
    json: processInfoJson,
  },
  {
    name: "promote_node",
    brief: "mark a node as the primary, or switch over to it",
    flags: {
      ...nodeFlag,
      ...gracefullyFlag,
      force: { brief: "promote even if commits are lost; needs -s while there is a primary" },
      switchover: { short: "s", brief: "detach the current primary and fail over to this node" },
      "dry-run": {
        brief: "with -s: only list what would be lost or stranded; exit with 1 if refused",
      },
    },
    subject: needsNode,
    request: promotionRequest,
    warnings: ({ texts }) => texts,
    json: (response, _, args) => promotionJson(response, args["dry-run"] === true),
  },
  {
    name: "recovery_node",
    brief: "rebuild a node by online recovery and attach it",
    showsProgress: true,
    flags: nodeFlag,
    subject: needsNode,
    request: (args) => ({ kind: "recovery_node", argument: nodeOf(args) }),
  },
  {
    name: "reload_config",
    brief: "reload the configuration",
    flags: { ...scopeFlag, ...peersFlag },
    request: (args) =>
      args.peers
        ? { kind: "console", argument: commandText("RELOAD", { peers: true }) }
        : { kind: "reload", scope: scopeOf(args) },
  },
  {
    name: "stop_pgpool",
    brief: "stop the server",
    flags: {
      mode: { short: "m", arg: "MODE", brief: "smart, fast or immediate (default: smart)" },
      ...scopeFlag,
      ...allFlag("does nothing"),
    },
    request: (args) => ({
      kind: "stop",
      scope: scopeOf(args),
      mode: String(args.mode ?? "s").charAt(0),
    }),
  },
  {
    name: "watchdog_info",
    brief: "show the watchdog cluster status",
    flags: {
      "watchdog-id": {
        short: "n",
        arg: "ID",
        brief: "show only this pgpool_node_id (default: all)",
      },
    },
    subject: { option: "watchdog-id", required: false },
    request: (args) => ({ kind: "watchdog_info", argument: argument(args["watchdog-id"], "-1") }),
    text: watchdogText,
    json: watchdogJson,
  },
];

/** `name` excludes the `pcp_` prefix. Tests replace `deps`. */
export function pcpCommand(name: string, deps: PcpClientDeps = defaultClientDeps): Command<Flags> {
  const program = programs.find((row) => row.name === name);
  if (program === undefined) throw new Error(`no pcp program ${name}`);
  const flags = { ...connectionFlags, ...program.flags, ...reportFlags };
  const { subject } = program;
  const operand = subject === undefined ? "" : ` [${subject.option}]`;
  const command: Command<Flags> = defineCommand<Flags>({
    name: `pcp_${name}`,
    brief: program.brief,
    usage: [`[OPTION]...${operand}`],
    flags,
    notes: NOTES,
    version: `pcp_${name} (pgpool-II) ${compatibleVersion.split(" ")[0]}`,
    versionTo: "stderr",
    misuse: { show: "hint_and_newline", to: "stderr", exitCode: 1 },
    async run(values, operands, call) {
      const isClassic = call.program === command.name;
      const { args, extras } = withOperand(program, values as Args, operands);
      for (const extra of extras) {
        // Ignoring it would report success for `detach_node 1 2` or `stop_pgpool fast`.
        if (!isClassic) return usageError(command, call, `unexpected argument "${extra}"`);
        call.err(`${call.program}: Warning: extra command-line argument "${extra}" ignored\n`);
      }
      const error = validateArgs(program, args);
      if (error !== undefined && error.exitCode === 1 && error.hint) {
        return usageError(command, call, error.message);
      }
      if (error !== undefined) {
        call.err(`${call.program}: ${error.message}\n`);
        return isClassic && !args["dry-run"] ? error.exitCode : 1;
      }
      const login = await withLocalLogin(args, deps);
      return await execute(program, login.values, { ...call, isClassic }, login.deps);
    },
  });
  return command;
}

const NOTES = `${LOCAL_LOGIN_NOTE}Otherwise the password is read from $PCPPASSFILE or ~/.pcppass (format: host:port:user:password).
"pgpool pcp" exits with 1 on every failure. As in Pgpool-II, the pcp_* programs exit with 0 if the
server rejects the command, except for pcp_reload_config, or with --json or --dry-run.
`;

/** Takes the first operand as the `subject`, unless its option is given. */
function withOperand(
  { subject }: Program,
  values: Args,
  operands: readonly string[],
): { readonly args: Args; readonly extras: readonly string[] } {
  const [first, ...extras] = operands;
  if (first === undefined || subject === undefined || values[subject.option] !== undefined)
    return { args: values, extras: operands };
  return { args: { ...values, [subject.option]: first }, extras };
}

type UsageError = { readonly message: string; readonly exitCode: number; readonly hint?: boolean };

/** The exit codes are Pgpool-II's, which is 0 for a number out of range. */
function validateArgs({ subject }: Program, args: Args): UsageError | undefined {
  const { port, mode, scope } = args;
  if (portOf(args) === undefined) {
    const message = `Invalid port number "${port}", must be between 1024 and 65535`;
    return { message, exitCode: 0 };
  }
  if (mode !== undefined && !modes.includes(mode)) {
    const message = `Invalid shutdown mode "${mode}", must be either "smart" "immediate" or "fast" `;
    return { message, exitCode: 1 };
  }
  if (scope !== undefined && !Object.hasOwn(scopes, scope)) {
    const message = `Invalid command scope "${scope}", must be either "cluster" or "local" `;
    return { message, exitCode: 1 };
  }
  if (args["dry-run"] && (!args.switchover || args.force)) {
    const message = "--dry-run requires --switchover, and cannot be used with --force";
    return { message, exitCode: 1, hint: true };
  }
  if (subject === undefined) return undefined;
  const text = args[subject.option];
  if (text !== undefined) return validateOperand(subject.option, text);
  return subject.required
    ? { message: `missing ${subject.option}`, exitCode: 1, hint: true }
    : undefined;
}

const NODE_ID_MAX = 128;

const ranges: {
  readonly [S in Exclude<Operand, "database">]: {
    readonly isValid: (id: number) => boolean;
    readonly expected: string;
  };
} = {
  "node-id": {
    isValid: (id) => id >= 0 && id <= NODE_ID_MAX,
    expected: `between 0 and ${NODE_ID_MAX}`,
  },
  client: { isValid: (id) => id > 0, expected: "greater than 0" },
  "process-id": { isValid: (id) => id > 0, expected: "greater than 0" },
  "watchdog-id": {
    isValid: (id) => id >= 0,
    expected: "a positive number or zero for a local watchdog node",
  },
};

function validateOperand(option: Operand, text: string): UsageError | undefined {
  if (option === "database") return undefined;
  const number = integerOf(text);
  const { isValid, expected } = ranges[option];
  if (number !== undefined && isValid(number)) return undefined;
  const message = `Invalid ${option} "${text}", must be ${expected}`;
  return { message, exitCode: number === undefined ? 1 : 0 };
}

async function execute(
  program: Program,
  args: Args,
  call: Invocation & { readonly isClassic: boolean },
  baseDeps: PcpClientDeps,
): Promise<number> {
  const deps = withCachedPassword(baseDeps);
  const trace = args.debug && !args.json ? (line: string) => call.out(`${line}\n`) : undefined;
  const warn = (line: string) => call.err(`${line}\n`);
  const request = program.request(args);
  let loggedIn = false;
  try {
    const client = await connectPcp(args, deps, { warn, trace });
    loggedIn = true;
    try {
      if (!call.isClassic) await requirePromoted(client, request);
      const pending = client.request(request);
      const response =
        program.showsProgress && !args.json
          ? await withProgress(pending, args, deps, call)
          : await pending;
      if (!call.isClassic) requireEffect(response);
      if (!args.json)
        for (const text of program.warnings?.(response) ?? []) warn(`WARNING:  ${text}`);
      call.out(formatResponse(program, args, call, response));
    } finally {
      client.close();
    }
    return 0;
  } catch (error) {
    if (!(error instanceof PcpFailure)) throw error;
    const exitsWithZero = call.isClassic && loggedIn && mayBeRefusedByPgpool2(request);
    return reportFailure(error, args, call, exitsWithZero ? 0 : 1);
  }
}

/** @throws PcpFailure if the server acknowledged a node command that has not taken effect */
function requireEffect({ texts }: PcpReply): void {
  const message = findMissingEffect(texts);
  if (message === undefined) return;
  const detail =
    'See "pgpool pcp status" and the pgpool log. A request that is queued behind a failover or recovery still runs later.';
  throw refusal(message, detail);
}

/** @throws PcpFailure if the request would record a standby as the primary, which only pcp_promote_node may */
async function requirePromoted(client: PcpClient, request: PcpRequest): Promise<void> {
  if (request.kind !== "promote_node" || request.switchover || request.force) return;
  const { argument } = request;
  // The request itself reports an invalid node.
  const info = client.request({ kind: "node_info", argument });
  const [node] = await info.then(nodesOf, () => []);
  if (node?.pgRole !== "standby") return;
  const { why, detail } = standbyRefusal(Number(argument));
  throw refusal(why, detail);
}

const refusal = (message: string, detail: string): PcpFailure =>
  new PcpFailure(message, { severity: "ERROR", sqlstate: "XX000", message, detail });

/** Only these refusals need Pgpool-II's exit code 0. A script must not continue after a failed reload. */
const mayBeRefusedByPgpool2 = ({ kind }: PcpRequest): boolean =>
  kind !== "console" && kind !== "reload" && kind !== "switchover_dry_run";

/** Shows progress on stderr while the response is pending. */
async function withProgress(
  pending: Promise<PcpReply>,
  args: Args,
  deps: PcpClientDeps,
  call: Invocation,
): Promise<PcpReply> {
  const { isTTY, columns } = process.stderr;
  const progress = new Progress({ write: call.err, isTerminal: isTTY === true, width: columns });
  const done = new AbortController();
  const open = () => connectPcp(args, deps, { warn() {} });
  const shown = watchRecovery(open, Number(nodeOf(args)), progress, done.signal);
  try {
    return await pending;
  } finally {
    done.abort();
    await shown;
    progress.end();
  }
}

function formatResponse(
  program: Program,
  args: Args,
  call: Invocation,
  response: PcpReply,
): string {
  const options: OutputOptions = { verbose: args.verbose === true, all: args.all === true };
  if (args.json) {
    const { name, json } = program;
    const document: Json = json?.(response, options, args) ?? { command: name, successful: true };
    return `${JSON.stringify(document)}\n`;
  }
  const subject = args["dry-run"] ? "Dry Run" : "Command";
  return program.text?.(response, options) ?? `${call.program} -- ${subject} Successful\n`;
}

/** With `--json` the exit code is always 1. Otherwise it is `exitCode`. */
export function reportFailure(
  failure: PcpFailure,
  args: { readonly json?: true },
  call: Invocation,
  exitCode: number,
): number {
  if (args.json !== true) {
    call.err(failure.text);
    return exitCode;
  }
  const { severity = "ERROR", message = failure.message, detail = null } = failure.report ?? {};
  call.out(`${JSON.stringify({ error: { severity, message, detail } })}\n`);
  return 1;
}
