/**
 * wd_cli, or `pgpool watchdog cli`: lists the local watchdog's nodes, or reports a node as dead or
 * alive for an external life check. The operations are also available as `pgpool watchdog info` and
 * `pgpool watchdog inform DEAD|ALIVE`. Pgpool-II's wd_cli has no `--json`.
 */

import { PgpoolError } from "../../core/base/errors.ts";
import { compatibleVersion } from "../../core/base/version.ts";
import { loadConfig } from "../../core/config/load.ts";
import { snakeCased } from "../../core/pcp/json.ts";
import {
  decodeWatchdogInfo,
  type WatchdogInfo,
  type WatchdogNode,
} from "../../core/pcp/watchdog_info.ts";
import { type IpcResult, sendIpcRequest } from "../../watchdog/host/ipc_client.ts";
import {
  encodeIpcRequest,
  ipcSocketPath,
  jsonText,
  messageOf,
} from "../../watchdog/protocol/ipc.ts";
import { CommandFailure } from "../cli/failure.ts";
import { configSource } from "../cli/load_config.ts";
import {
  type Command,
  defineCommand,
  type Invocation,
  usageError,
  type Values,
} from "../cli/options.ts";

const operationFlags = {
  info: { short: "i", brief: "show the matching nodes (default: all)", group: "Operations" },
  inform: {
    short: "I",
    arg: "STATUS",
    brief: "report the node as DEAD or ALIVE",
    group: "Operations",
  },
} as const;

const nodeFlags = {
  all: { short: "a", brief: "every node (for --info only)", group: "Node selection" },
  "node-id": { short: "n", arg: "ID", brief: "select by pgpool_node_id", group: "Node selection" },
  "node-name": {
    short: "N",
    arg: "NAME",
    brief: 'select by node name, such as "host:9999 Linux host"',
    group: "Node selection",
  },
  "node-host": { short: "H", arg: "HOST", brief: "select by hostname", group: "Node selection" },
  "node-port": { short: "P", arg: "PORT", brief: "select by wd_port", group: "Node selection" },
} as const;

const otherFlags = {
  "config-file": {
    short: "f",
    arg: "CONFIG_FILE",
    brief: "pgpool.conf, for the three options below",
  },
  "auth-key": { short: "k", arg: "KEY", brief: "wd_authkey" },
  "socket-dir": {
    short: "s",
    arg: "DIRECTORY",
    brief: "wd_ipc_socket_dir (default: /tmp)",
  },
  "ipc-port": {
    short: "p",
    arg: "PORT",
    brief: "wd_port of this host's pgpool (default: 9898)",
  },
  message: { short: "m", arg: "TEXT", brief: "message for the watchdog log" },
  json: { brief: "print the result or error as JSON" },
  verbose: { short: "v", brief: "print titles" },
  debug: { short: "d", brief: "print requests and responses" },
  help: { short: "?", brief: "print this help" },
  version: { short: "V", brief: "print the version" },
} as const;

const flags = { ...operationFlags, ...nodeFlags, ...otherFlags } as const;
type Options = Values<typeof flags>;
type Operation = { readonly kind: "info" } | { readonly kind: "inform"; readonly status: string };

const notes = `All criteria must match. If several nodes match, the first is used. The exit code is 0 on success,
1 on failure, and 255 if the watchdog is unreachable.
`;

const shared = {
  notes,
  version: `wd_cli (pgpool-II) ${compatibleVersion.split(" ")[0]}`,
  versionTo: "stderr",
  misuse: { show: "hint_and_newline", to: "stderr", exitCode: 1 },
} as const;

export const wdCliCommand: Command<typeof flags> = defineCommand({
  name: "wd_cli",
  brief: "query or update the local watchdog (wd_cli)",
  usage: ["-i [OPTION]...", "-I DEAD|ALIVE -n ID [OPTION]..."],
  flags,
  ...shared,
  async run(options, operands, call) {
    ignore(operands, call);
    if (options.info && options.inform !== undefined) {
      return fail(
        call,
        options,
        "Invalid option, 'info' and 'inform' are mutually exclusive options",
      );
    }
    if (options.inform !== undefined) {
      return await execute({ kind: "inform", status: options.inform }, options, call);
    }
    if (options.info) return await execute({ kind: "info" }, options, call);
    const hint = `Missing operation. Try ${call.program} --help" for more information.\n`;
    return fail(call, options, hint);
  },
});

const subcommandFlags = { ...nodeFlags, ...otherFlags } as const;

export const infoCommand: Command<typeof subcommandFlags> = defineCommand({
  name: "watchdog info",
  brief: "show the watchdog nodes",
  usage: ["[OPTION]..."],
  flags: subcommandFlags,
  ...shared,
  async run(options, operands, call) {
    ignore(operands, call);
    // Default to all nodes, without wd_cli's warning.
    const hasCriteria = criteriaOf(options).length > 0;
    const all: { readonly all?: true } = hasCriteria ? {} : { all: true };
    return await execute({ kind: "info" }, { ...all, ...options }, call);
  },
});

export const informCommand: Command<typeof subcommandFlags> = defineCommand({
  name: "watchdog inform",
  brief: "report a watchdog node as dead or alive",
  usage: ["DEAD|ALIVE -n ID [OPTION]..."],
  flags: subcommandFlags,
  ...shared,
  async run(options, operands, call) {
    const [status, ...rest] = operands;
    if (status === undefined) return usageError(informCommand, call, "DEAD or ALIVE is missing");
    ignore(rest, call);
    return await execute({ kind: "inform", status }, options, call);
  },
});

function ignore(operands: readonly string[], call: Invocation): void {
  for (const word of operands) {
    call.err(`${call.program}: Warning: extra command-line argument "${word}" ignored\n`);
  }
}

// --- Command line ---

type Criterion = readonly [title: string, fits: (node: WatchdogNode) => boolean, text: string];

const criteriaOf = (options: Options): readonly Criterion[] => {
  const { "node-id": id, "node-name": name, "node-host": host, "node-port": port } = options;
  const all: (Criterion | undefined)[] = [
    id === undefined ? undefined : ["ID", (node) => node.id === Number(id), id],
    name === undefined ? undefined : ["Name", (node) => node.nodeName === name, name],
    host === undefined ? undefined : ["Host", (node) => node.hostName === host, host],
    port === undefined ? undefined : ["WDPort", (node) => node.wdPort === Number(port), port],
  ];
  return all.filter((each) => each !== undefined);
};

function criteriaText(criteria: readonly Criterion[]): string {
  const textOf = (title: string) => criteria.find(([each]) => each === title)?.[2] ?? "ANY";
  const words = ["ID", "Name", "Host", "WDPort"].map((title) => `${title}=${textOf(title)}`);
  return `[${words.join(" AND ")}]`;
}

const STATUSES = { DEAD: 1, ALIVE: 2 } as const;
const statusOf = (text: string): keyof typeof STATUSES | undefined =>
  (["DEAD", "ALIVE"] as const).find((status) => status === text.toUpperCase());

/** Returns an error message and exit code. An out-of-range port exits with 0, as in Pgpool-II. */
function validateOptions(
  operation: Operation,
  options: Options,
): readonly [string, number] | undefined {
  const { "ipc-port": ipcPort } = options;
  for (const [title, text] of [
    ["node-id", options["node-id"]],
    ["node-port", options["node-port"]],
    ["port", ipcPort],
  ] as const) {
    if (text !== undefined && !/^\d+$/.test(text)) {
      return [`Invalid value ${text}, ${title} can only contain numeric values`, 1];
    }
  }
  if (ipcPort !== undefined && (Number(ipcPort) <= 1024 || Number(ipcPort) > 65535)) {
    return [`Invalid port number "${ipcPort}", must be between 1024 and 65535`, 0];
  }
  if (operation.kind === "info") return undefined;
  if (statusOf(operation.status) === undefined) {
    return [`Invalid node status "${operation.status}", Allowed options are DEAD or ALIVE''`, 1];
  }
  if (options.all) {
    const hint = `Try wd_cli --help" for more information.\n`;
    return [`Invalid option "-a --all" for inform status operation. ${hint}`, 1];
  }
  // The default would be the local node, and reporting it as dead stops pgpool.
  if (criteriaOf(options).length === 0) {
    return ["Missing node search criteria. Specify a node", 1];
  }
  return undefined;
}

type IpcEndpoint = { readonly dir: string; readonly port: number; readonly authKey: string };

/** @throws PgpoolError if the configuration file cannot be read */
function endpointOf(options: Options): IpcEndpoint {
  const { "config-file": file, "auth-key": key, "socket-dir": dir, "ipc-port": port } = options;
  const config = file === undefined ? undefined : loadEndpoint(file);
  return {
    dir: dir ?? config?.dir ?? "/tmp",
    port: port === undefined ? (config?.port ?? 9898) : Number(port),
    authKey: key ?? config?.authKey ?? "",
  };
}

function loadEndpoint(file: string): IpcEndpoint {
  const { config, messages } = loadConfig(configSource(file));
  const openError = messages.find(({ message }) =>
    message.startsWith("could not open configuration"),
  );
  if (openError !== undefined) throw new CommandFailure(openError.message, { exitCode: 1 });
  const localNode = config.watchdogNodes.find(({ id }) => id === (config.pgpoolNodeId ?? 0));
  return {
    dir: config.wd_ipc_socket_dir,
    port: localNode?.wd_port ?? 9898,
    authKey: config.wd_authkey,
  };
}

// --- IPC requests ---

async function execute(operation: Operation, options: Options, call: Invocation): Promise<number> {
  const invalid = validateOptions(operation, options);
  if (invalid !== undefined) return fail(call, options, ...invalid);
  let endpoint: IpcEndpoint;
  try {
    endpoint = endpointOf(options);
  } catch (error) {
    if (!(error instanceof PgpoolError)) throw error;
    warn(call, options, `WARNING: pid ${process.pid}: ${error.message}`);
    return fail(call, options, "Unable to get configuration. Exiting...\n", 1, error.message);
  }
  const criteria = criteriaOf(options);
  if (options.debug) traceRequest(operation, options, endpoint, call);
  const path = ipcSocketPath(endpoint.dir, endpoint.port);
  const response = await sendIpcRequest(
    path,
    encodeIpcRequest("3", { NodeID: -1 }, endpoint.authKey),
  );
  const json = listOf(response);
  if (json === undefined) return failRequest(call, options, response, path);
  if (options.debug && !options.json) call.out(`DEBUG:************\n${json}\n************\n`);
  const list = decodeWatchdogInfo(json);
  if (operation.kind === "info") return showInfo(list, criteria, options, call);
  const [node] = matchingNodes(list, criteria);
  if (node === undefined) return notFound(call, options, criteria);
  return await inform(operation.status, node, { options, call, endpoint, path });
}

/** The node list as JSON, if the response contains one. */
function listOf(response: IpcResult): string | undefined {
  if (response.kind !== "frame" || response.frame.type !== "7") return undefined;
  const json = jsonText(response.frame.body);
  return json === "" ? undefined : json;
}

/** Prints the two lines of Pgpool-II's wd_cli, and the reason between them. */
function failRequest(
  call: Invocation,
  options: Options,
  response: IpcResult,
  path: string,
): number {
  const pid = `pid ${process.pid}:`;
  const serverMessage = response.kind === "frame" ? messageOf(response.frame.body) : undefined;
  const reason =
    response.kind === "unreachable"
      ? `${path}: ${response.reason}`
      : `the watchdog refused${serverMessage === undefined ? "" : `: ${serverMessage}`}`;
  if (response.kind !== "frame")
    warn(call, options, `WARNING: ${pid} get watchdog nodes command failed`);
  warn(call, options, `DETAIL:  ${reason}`);
  const message = "get node list command reply contains no data";
  return fail(call, options, options.json ? message : `${pid} ${message}`, 255, reason);
}

const matchingNodes = (
  list: WatchdogInfo,
  criteria: readonly Criterion[],
): readonly WatchdogNode[] =>
  list.nodes.filter((node) => criteria.every(([, matches]) => matches(node)));

function showInfo(
  list: WatchdogInfo,
  criteria: readonly Criterion[],
  options: Options,
  call: Invocation,
): number {
  const wantsAll = options.all === true || criteria.length === 0;
  if (wantsAll && options.all !== true) {
    warn(call, options, "WARNING: Missing node search criteria. applying --all option");
  }
  const nodes = wantsAll ? list.nodes : matchingNodes(list, criteria).slice(0, 1);
  if (nodes.length === 0) return notFound(call, options, criteria);
  if (options.json) {
    call.out(`${JSON.stringify(snakeCased({ ...list, nodes }))}\n`);
    return 0;
  }
  const total = `Total Watchdog nodes configured for lifecheck:    ${list.nodes.length}\n`;
  call.out(total + (options.verbose ? verboseText(nodes) : nodes.map(plainLine).join("")));
  return 0;
}

/** The second field is the life check state, which is always 0 in Pgpool-II. */
const plainLine = (node: WatchdogNode): string =>
  `${node.id} 0 "${node.stateName}""${node.nodeName}""${node.hostName}" ${node.wdPort} ${node.pgpoolPort}\n`;

const verboseText = (nodes: readonly WatchdogNode[]): string =>
  `*****************\n${nodes
    .map(
      (node) => `Node ID:           ${node.id}
Node Status code:  ${node.state}
Node Status:       ${node.stateName}
Node Name:         ${node.nodeName}
Node Host:         ${node.hostName}
Node WD Port:      ${node.wdPort}
Node Pgpool Port:  ${node.pgpoolPort}

`,
    )
    .join("")}`;

async function inform(
  status: string,
  node: WatchdogNode,
  {
    options,
    call,
    endpoint,
    path,
  }: {
    readonly options: Options;
    readonly call: Invocation;
    readonly endpoint: IpcEndpoint;
    readonly path: string;
  },
): Promise<number> {
  const known = statusOf(status) ?? "DEAD";
  const { message } = options;
  const shown = `node id :${node.id} status = "NODE ${known}" message:"${message ?? "(null)"}"`;
  // In Pgpool-II too, these lines have no newline.
  if (!options.json) call.err(`INFO: informing the node status change to watchdogINFO: ${shown}`);
  const fields = { NodeID: node.id, NodeStatus: STATUSES[known] };
  const text = message === undefined ? {} : { Message: message };
  const response = await sendIpcRequest(
    path,
    encodeIpcRequest("2", { ...fields, ...text }, endpoint.authKey),
  );
  const requestedId = options["node-id"] === undefined ? -1 : node.id;
  const done =
    response.kind === "silence" || (response.kind === "frame" && response.frame.type === "7");
  const word = known.toLowerCase();
  if (!done) {
    const reason =
      response.kind === "unreachable"
        ? response.reason
        : response.kind === "frame"
          ? (messageOf(response.frame.body) ?? "it was refused")
          : "";
    const what = `failed to inform watchdog about node id ${requestedId} is ${word}`;
    return fail(call, options, what, 1, reason);
  }
  if (options.json) call.out(`${JSON.stringify({ node_id: node.id, informed: word })}\n`);
  else call.err(`INFO: informed watchdog about node id ${requestedId} is ${word}\n`);
  return 0;
}

function notFound(call: Invocation, options: Options, criteria: readonly Criterion[]): number {
  const message = "unable to find the node with the requested criteria";
  const detail = `Criteria:${criteriaText(criteria)}`;
  if (options.json) return fail(call, options, message, 1, detail);
  call.err(`ERROR: ${message}\n${detail}\n`);
  return 1;
}

// --- Output ---

function traceRequest(
  operation: Operation,
  options: Options,
  endpoint: IpcEndpoint,
  call: Invocation,
): void {
  const { "config-file": file } = options;
  if (options.json) return;
  if (file !== undefined) call.out(`DEBUG: From config ${endpoint.dir}:${endpoint.port}\n`);
  const what = operation.kind === "info" ? "INFO REQUEST" : "INFORM NODE STATUS";
  const all = options.all === true ? "TRUE" : "FALSE";
  call.err(
    `DEBUG: setting IPC address to ${endpoint.dir}:${endpoint.port}
DEBUG: OPERATION:"${what}" ALL NODE CRITERIA = ${all}
DEBUG: Search criteria:${criteriaText(criteriaOf(options))}
`,
  );
}

/** Prints a line on stderr, except with --json. */
function warn(call: Invocation, options: Pick<Options, "json">, line: string): void {
  if (!options.json) call.err(`${line}\n`);
}

function fail(
  call: Invocation,
  options: Pick<Options, "json">,
  message: string,
  exitCode = 1,
  detail: string | null = null,
): number {
  if (options.json) {
    call.out(
      `${JSON.stringify({ error: { severity: "ERROR", message: message.trim(), detail } })}\n`,
    );
    return exitCode === 0 ? 1 : exitCode;
  }
  call.err(`ERROR: ${message}\n`);
  return exitCode;
}
