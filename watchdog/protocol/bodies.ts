/**
 * Encodes and decodes the JSON in messages between watchdogs. Decoders return undefined for invalid input,
 * and encoders write the keys in the order of Pgpool-II 4.3.5. pool_config.ts has the message with the
 * configuration.
 */

import { type Fields, readJson, writeJson } from "./json.ts";
import { type QuorumStatus, type StateName, stateNumber, stateOf } from "./states.ts";

/** Applies to both backends and watchdog nodes. */
const NODES_MAX = 128;

/** The description that a node sends of itself. Times are in seconds. */
export type NodeInfo = {
  readonly pgpoolVersion: string | undefined;
  readonly dataVersion: { readonly major: number; readonly minor: number };
  readonly state: StateName;
  readonly wdPort: number;
  readonly pgpoolPort: number;
  readonly priority: number;
  readonly nodeId: number;
  readonly nodeName: string;
  readonly hostName: string;
  readonly delegateIp: string;
  readonly age: NodeAge;
  readonly quorumStatus: QuorumStatus;
  readonly aliveNodeCount: number;
  readonly escalated: boolean;
  /** Undefined from nodes before 4.8, which ignore it. */
  readonly lifecheckStarted: boolean | undefined;
  /** See auth_key.ts. */
  readonly authKey: string | undefined;
};

export type NodeAge =
  | { readonly kind: "ages"; readonly startup: number; readonly state: number }
  /** Nodes before 3.5 send only their start time, in seconds since the epoch. */
  | { readonly kind: "startup_time"; readonly startup: number };

export const encodeNodeInfo = (info: NodeInfo): Uint8Array =>
  writeJson({
    PGPOOL_VERSION: info.pgpoolVersion,
    DATA_VERSION_MAJOR: String(info.dataVersion.major),
    DATA_VERSION_MINOR: String(info.dataVersion.minor),
    State: stateNumber(info.state),
    WdPort: info.wdPort,
    PgpoolPort: info.pgpoolPort,
    WdPriority: info.priority,
    PgpoolNodeId: info.nodeId,
    NodeName: info.nodeName,
    HostName: info.hostName,
    VIP: info.delegateIp,
    ...(info.age.kind === "ages"
      ? { SecondsSinceStartup: info.age.startup, SecondsSinceCurrentState: info.age.state }
      : { StartupTimeSecs: info.age.startup }),
    QuorumStatus: info.quorumStatus,
    AliveNodeCount: info.aliveNodeCount,
    Escalated: info.escalated,
    LifecheckStarted: info.lifecheckStarted,
    authkey: info.authKey,
  });

export const decodeNodeInfo = (bytes: Uint8Array): NodeInfo | undefined =>
  validated(readJson(bytes, readNodeInfo));

/** Numeric enum fields. An unknown value invalidates the message. */
type ValidEnums = { readonly state: StateName; readonly quorumStatus: QuorumStatus };
type RawEnums = { readonly [K in keyof ValidEnums]: ValidEnums[K] | undefined };

const hasValidEnums = <T extends RawEnums>(body: T): body is T & ValidEnums =>
  body.state !== undefined && body.quorumStatus !== undefined;

const validated = <T extends RawEnums>(body: T | undefined): (T & ValidEnums) | undefined =>
  body !== undefined && hasValidEnums(body) ? body : undefined;

function readNodeInfo(fields: Fields): Omit<NodeInfo, keyof ValidEnums> & RawEnums {
  return {
    pgpoolVersion: fields.textOr("PGPOOL_VERSION", undefined),
    dataVersion: {
      major: Number(fields.textOr("DATA_VERSION_MAJOR", "1")) || 0,
      minor: Number(fields.textOr("DATA_VERSION_MINOR", "0")) || 0,
    },
    ...readEnums(fields),
    wdPort: fields.int("WdPort"),
    pgpoolPort: fields.int("PgpoolPort"),
    priority: fields.int("WdPriority"),
    nodeId: fields.int("PgpoolNodeId"),
    nodeName: fields.text("NodeName"),
    hostName: fields.text("HostName"),
    delegateIp: fields.text("VIP"),
    age: readAge(fields),
    aliveNodeCount: fields.int("AliveNodeCount"),
    escalated: fields.flag("Escalated"),
    lifecheckStarted: fields.has("LifecheckStarted") ? fields.flag("LifecheckStarted") : undefined,
    authKey: fields.textOr("authkey", undefined),
  };
}

function readEnums(fields: Fields): RawEnums {
  const quorum = fields.int("QuorumStatus");
  return {
    state: stateOf(fields.int("State")),
    quorumStatus: quorum === 1 || quorum === 0 || quorum === -1 ? quorum : undefined,
  };
}

function readAge(fields: Fields): NodeAge {
  if (fields.has("StartupTimeSecs")) {
    return { kind: "startup_time", startup: fields.int("StartupTimeSecs") };
  }
  return {
    kind: "ages",
    startup: fields.int("SecondsSinceStartup"),
    state: fields.int("SecondsSinceCurrentState"),
  };
}

/** The beacon of the leader, which it sends every ten seconds. */
export type Beacon = {
  readonly state: StateName;
  readonly startupAge: number;
  readonly stateAge: number;
  readonly quorumStatus: QuorumStatus;
  readonly aliveNodeCount: number;
  readonly escalated: boolean;
};

export const encodeBeacon = (beacon: Beacon): Uint8Array =>
  writeJson({
    State: stateNumber(beacon.state),
    SecondsSinceStartup: beacon.startupAge,
    SecondsSinceCurrentState: beacon.stateAge,
    QuorumStatus: beacon.quorumStatus,
    AliveNodeCount: beacon.aliveNodeCount,
    Escalated: beacon.escalated,
  });

export const decodeBeacon = (bytes: Uint8Array): Beacon | undefined =>
  validated(
    readJson(bytes, (fields) => ({
      startupAge: fields.int("SecondsSinceStartup"),
      stateAge: fields.int("SecondsSinceCurrentState"),
      aliveNodeCount: fields.int("AliveNodeCount"),
      escalated: fields.flag("Escalated"),
      ...readEnums(fields),
    })),
  );

/**
 * An IPC client's credentials. Pgpool-II leaks them to peers, including wd_authkey in clear text.
 * No peer reads them, so pgpool sends zero.
 */
export type LocalSecrets = {
  readonly sharedKey: number | undefined;
  readonly authKey: string | undefined;
};
export const NO_SECRETS: LocalSecrets = { sharedKey: 0, authKey: undefined };

const secretFields = ({ sharedKey, authKey }: LocalSecrets) => ({
  IPCSharedKey: sharedKey,
  IPCAuthKey: authKey,
});

const readSecrets = (fields: Fields): LocalSecrets => ({
  sharedKey: fields.intOr("IPCSharedKey", undefined),
  authKey: fields.textOr("IPCAuthKey", undefined),
});

export const FAILOVER_FUNCTIONS = [
  "FAILBACK_REQUEST",
  "DEGENERATE_BACKEND_REQUEST",
  "PROMOTE_BACKEND_REQUEST",
] as const;
export type FailoverFunction = (typeof FAILOVER_FUNCTIONS)[number];

/** Bits of `flags` in a FunctionCall. */
export const REQUEST_FLAGS = {
  /** Sessions that do not use the backend stay connected. */
  switchover: 1,
  /** The watchdog cluster has decided already. */
  watchdog: 2,
  /** An admin command, which needs neither quorum nor consensus. */
  confirmed: 4,
  /** The status of a quarantined backend. */
  update: 8,
  /** A switchover by promotion, since 4.3. */
  promote: 16,
  /** An operator is waiting for the result. Pgpool-II ignores it. */
  operator: 64,
  /** A switchover may empty unlogged tables. Pgpool-II and earlier releases ignore it. */
  force: 128,
} as const;

/** FAILOVER FUNCTION and ONLINE RECOVERY. */
export type FunctionCall = LocalSecrets & {
  /** In upper case. An unknown name is refused by the node, not by the decoder. */
  readonly name: string;
  readonly flags: number;
  /** Backends. Send at most one: 4.x has a buffer overflow at the second. */
  readonly nodes: readonly number[];
};

export const encodeFunctionCall = (call: FunctionCall): Uint8Array =>
  writeJson({
    ...secretFields(call),
    Function: call.name,
    Flags: call.flags,
    NodeCount: call.nodes.length,
    NodeIdList: call.nodes.length > 0 ? call.nodes : undefined,
  });

export const decodeFunctionCall = (bytes: Uint8Array): FunctionCall | undefined => {
  const call = readJson(bytes, (fields) => {
    const count = fields.intOr("NodeCount", 0);
    const nodes = count > 0 ? fields.ints("NodeIdList") : [];
    return {
      ...readSecrets(fields),
      name: fields.text("Function").toUpperCase(),
      flags: fields.intOr("Flags", 0),
      nodes,
      isCounted: count <= 0 || nodes.length === count,
    };
  });
  if (call === undefined) return undefined;
  const { isCounted, ...rest } = call;
  const isBackend = (node: number) => node >= 0 && node < NODES_MAX;
  return isCounted && rest.nodes.every(isBackend) ? rest : undefined;
};

/** The results of a request about a backend. The number of a result is its index. */
export const FAILOVER_RESULTS = [
  "ERROR",
  "TRANSITION",
  "SUCCESS",
  "PROCEED",
  "NO_QUORUM",
  "WILL_BE_DONE",
  "NOT_ALLOWED",
  "INVALID_FUNCTION",
  "LEADER_REJECTED",
  "BUILDING_CONSENSUS",
  "CONSENSUS_MAY_FAIL",
  "TIMEOUT",
] as const;
export type FailoverResult = (typeof FAILOVER_RESULTS)[number];

export const encodeFailoverResult = (result: FailoverResult): Uint8Array =>
  nulTerminated(
    writeJson({
      FAILOVER_COMMAND_RESULT: FAILOVER_RESULTS.indexOf(result),
      FAILOVER_COMMAND_ID: 0,
    }),
  );

export const decodeFailoverResult = (bytes: Uint8Array): FailoverResult | undefined => {
  const number = readJson(bytes, (fields) => fields.int("FAILOVER_COMMAND_RESULT"));
  return number === undefined ? undefined : FAILOVER_RESULTS[number];
};

/** Some bodies include a terminating NUL in their length. */
export function nulTerminated(bytes: Uint8Array): Uint8Array {
  const ended = new Uint8Array(bytes.length + 1);
  ended.set(bytes);
  return ended;
}

/** GET LEADER DATA. BackendStatus is the only type, and others get an error. */
export type DataRequest = LocalSecrets & { readonly type: string };

export const encodeDataRequest = (request: DataRequest): Uint8Array =>
  writeJson({ ...secretFields(request), DataRequestType: request.type });

export const decodeDataRequest = (bytes: Uint8Array): DataRequest | undefined =>
  readJson(bytes, (fields) => ({ ...readSecrets(fields), type: fields.text("DataRequestType") }));

export const isBackendStatusRequest = ({ type }: DataRequest): boolean =>
  type.toLowerCase() === "backendstatus";

/** The status of the backends at the leader. */
export type BackendStatus = {
  /** By node id: 0 unused, 1 waiting or in quarantine, 2 up, 3 down. */
  readonly statuses: readonly number[];
  /** -1 if none, -2 if not yet searched for. */
  readonly primary: number;
  readonly nodeName: string;
  /** Set during the failover of the primary. Pgpool-II neither sends nor reads it. */
  readonly detached?: DetachedPrimary;
  /** Set instead when that failover has ended without a primary, while the leader still searches for one. */
  readonly unreplaced?: DetachedPrimary;
  /** See `ClusterState`. Omitted if empty. */
  readonly rejoinable?: readonly number[];
  /** The nodes that an operator has detached. Omitted if empty. */
  readonly retired?: readonly number[];
};

export type DetachedPrimary = { readonly node: number; readonly byOperator: boolean };

export const isDown = (status: number | undefined): boolean => status === 3;

export const encodeBackendStatus = (status: BackendStatus): Uint8Array =>
  writeJson({
    BackendNodeStatusList: status.statuses,
    PrimaryNodeId: status.primary,
    NodeName: status.nodeName,
    RejoinableNodeIds: status.rejoinable,
    RetiredNodeIds: status.retired,
    DetachedPrimaryId: status.detached?.node,
    DetachedByOperator: status.detached && Number(status.detached.byOperator),
    UnreplacedPrimaryId: status.unreplaced?.node,
    UnreplacedByOperator: status.unreplaced && Number(status.unreplaced.byOperator),
  });

export const decodeBackendStatus = (bytes: Uint8Array): BackendStatus | undefined => {
  const status = readJson(bytes, (fields) => ({
    statuses: fields.ints("BackendNodeStatusList"),
    primary: fields.int("PrimaryNodeId"),
    nodeName: fields.text("NodeName"),
    ...(fields.has("RejoinableNodeIds") && { rejoinable: fields.ints("RejoinableNodeIds") }),
    ...(fields.has("RetiredNodeIds") && { retired: fields.ints("RetiredNodeIds") }),
    ...(fields.has("DetachedPrimaryId") && {
      detached: {
        node: fields.int("DetachedPrimaryId"),
        byOperator: fields.flag("DetachedByOperator"),
      },
    }),
    ...(fields.has("UnreplacedPrimaryId") && {
      unreplaced: {
        node: fields.int("UnreplacedPrimaryId"),
        byOperator: fields.flag("UnreplacedByOperator"),
      },
    }),
  }));
  if (status === undefined) return undefined;
  const { statuses, primary, detached, unreplaced } = status;
  const isValid =
    statuses.length > 0 &&
    statuses.length <= NODES_MAX &&
    statuses.every((each) => each >= 0 && each <= 3) &&
    primary >= -2 &&
    primary < statuses.length &&
    [detached, unreplaced].every((lost) => lost === undefined || isDown(statuses[lost.node]));
  return isValid ? status : undefined;
};

/** EXECUTE COMMAND: a command for all nodes. */
export type ClusterCommand = LocalSecrets & {
  /** In upper case. */
  readonly name: string;
  readonly args: readonly { readonly name: string; readonly value: string }[];
};

export const ARGS_MAX = 16;
/** The size of the buffer in 4.x. */
export const ARG_LENGTH_MAX = 63;

export const encodeClusterCommand = (command: ClusterCommand): Uint8Array =>
  writeJson({
    ...secretFields(command),
    Command: command.name,
    nArgs: command.args.length,
    argument_list:
      command.args.length > 0
        ? command.args.map(({ name, value }) => ({ arg_name: name, arg_value: value }))
        : undefined,
  });

export const decodeClusterCommand = (bytes: Uint8Array): ClusterCommand | undefined => {
  const command = readJson(bytes, (fields) => {
    const count = fields.int("nArgs");
    const args =
      count > 0
        ? fields.objects("argument_list", (each) => ({
            name: each.text("arg_name"),
            value: each.text("arg_value"),
          }))
        : [];
    return { ...readSecrets(fields), name: fields.text("Command").toUpperCase(), args, count };
  });
  if (command === undefined) return undefined;
  const { count, ...rest } = command;
  const isShort = (text: string) => text.length <= ARG_LENGTH_MAX;
  const isValid =
    rest.args.length <= ARGS_MAX &&
    (count <= 0 || rest.args.length === count) &&
    rest.args.every(({ name, value }) => isShort(name) && isShort(value));
  return isValid ? rest : undefined;
};
