/**
 * Plans online recovery: validates the target, selects the source and builds the SQL.
 * proxy/failover/recovery.ts executes the plan.
 */

import { PgpoolError } from "../../base/errors.ts";
import {
  type ClusterState,
  isLive,
  mainNode,
  type NodeId,
  replicates,
  settledPrimaryOrMain,
} from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import { parseLsn } from "../servers/lsn.ts";

/** A recovery is not possible or has failed. PCP returns this error. */
export class RecoveryFailed extends PgpoolError {
  override readonly severity: "ERROR" | "FATAL";

  constructor(message: string, detail?: string, severity: "ERROR" | "FATAL" = "ERROR") {
    super(message, { detail });
    this.severity = severity;
  }
}

export type RecoveryPlan = {
  readonly node: NodeId;
  /** The node whose data are copied and on whose host the scripts run. */
  readonly source: NodeId;
  /**
   * When pgpool replicates, clients must disconnect for the second stage, since nothing else
   * replicates their writes.
   */
  readonly stopsClients: boolean;
};

/** @throws RecoveryFailed when this node cannot be recovered now */
export function planRecovery(state: ClusterState, node: NodeId): RecoveryPlan {
  const isStreaming = state.mode === "streaming_replication";
  if (!isStreaming && !replicates(state)) {
    throw refused(
      "recovery request is only allowed in replication and streaming replication modes.",
    );
  }
  const target = state.nodes[node];
  if (target === undefined) throw refused(`node id ${node} is not valid`);
  // During a search for the primary a standby must not be used as the source.
  const source = isStreaming ? settledPrimaryOrMain(state) : mainNode(state);
  if (isStreaming && (node === source || node === state.primary)) {
    throw refused("primary server cannot be recovered by online recovery.");
  }
  if (target.status === "unused") {
    throw new RecoveryFailed(`node recovery failed, node id: ${node} is unused`);
  }
  if (isLive(target)) throw new RecoveryFailed(`node recovery failed, node id: ${node} is alive`);
  if (source === undefined) {
    const detail = "there is no live node to recover from";
    throw new RecoveryFailed("process recovery request failed", detail);
  }
  return { node, source, stopsClients: replicates(state) };
}

const refused = (detail: string) => new RecoveryFailed("process recovery request failed", detail);

/** A command on the database host: a script in the source's data directory, and its arguments. */
export type HostCommand = {
  /**
   * The function that runs the script. The extension and `pgpool install-functions` have the same names.
   */
  readonly functionName: "pgpool_recovery" | "pgpool_remote_start";
  readonly script: string;
  /** The arguments in order. Numbers are not quoted, as the function's signature requires. */
  readonly args: readonly (string | number)[];
  /** Whether the script's first argument is the source's own data directory. */
  readonly passesDataDirectory: boolean;
};

/** @throws RecoveryFailed when the data directory of the node is not configured */
export function stageCommand(config: Config, plan: RecoveryPlan, script: string): HostCommand {
  const target = config.backends[plan.node];
  const source = config.backends[plan.source];
  if (target === undefined || target.data_directory === "") {
    throw refused(`backend_data_directory${plan.node} is not set`);
  }
  return {
    functionName: "pgpool_recovery",
    script,
    args: [
      tcpHost(target.hostname),
      target.data_directory,
      String(source?.port ?? 0),
      plan.node,
      String(target.port),
      tcpHost(source?.hostname),
    ],
    passesDataDirectory: true,
  };
}

export function remoteStartCommand(config: Config, { node }: RecoveryPlan): HostCommand {
  const target = config.backends[node];
  return {
    functionName: "pgpool_remote_start",
    script: "pgpool_remote_start",
    args: [tcpHost(target?.hostname), target?.data_directory ?? ""],
    passesDataDirectory: false,
  };
}

/** A server with a Unix socket runs on this machine, which is also the database host. */
function tcpHost(hostname = ""): string {
  return hostname === "" || hostname.startsWith("/") ? "localhost" : hostname;
}

/** The SQL that calls the function, which comes from the extension or from `pgpool install-functions`. */
export function callSql({ functionName, script, args }: HostCommand): string {
  const leadingArgs = functionName === "pgpool_recovery" ? [script] : [];
  const values = [...leadingArgs, ...args].map((value) =>
    typeof value === "number" ? String(value) : literal(value),
  );
  return `SELECT ${functionName}(${values.join(", ")})`;
}

/** The SQL for a server without the function. Only a superuser can run it. */
export function programSql(command: HostCommand, dataDirectory: string): string {
  const leadingArgs = command.passesDataDirectory ? [dataDirectory] : [];
  const argv = [`${dataDirectory}/${command.script}`, ...leadingArgs, ...command.args.map(String)];
  return `COPY (SELECT 1 WHERE false) TO PROGRAM ${literal(argv.map(shellQuote).join(" "))}`;
}

/** Requires standard_conforming_strings, which is on for internal connections. */
const literal = (text: string): string => `'${text.replaceAll("'", "''")}'`;

const shellQuote = (text: string): string => `'${text.replaceAll("'", "'\\''")}'`;

/** The WAL history of a server, as `historySql` returns it. */
export type WalHistory = {
  readonly inRecovery: boolean;
  /** The system identifier, which is the same for all copies of one server. */
  readonly system: string;
  /** The timeline in eight hexadecimal digits. This and the position are undefined during recovery. */
  readonly timeline: string | undefined;
  /** The WAL position of the next record, in bytes. */
  readonly lsn: bigint | undefined;
  /**
   * The text of the timeline's history file, which is empty for the first timeline (manual: "Timelines").
   */
  readonly branches: string;
};

/** Returns the columns of `WalHistory`. It needs a superuser. */
export const historySql = `SELECT r.standby, (pg_control_system()).system_identifier, w.timeline, w.lsn,
    pg_read_file('pg_wal/' || w.timeline || '.history', 0, 1000000, true)
  FROM (SELECT pg_is_in_recovery() AS standby) r
  LEFT JOIN LATERAL (
    SELECT p.lsn, substr(pg_walfile_name(p.lsn), 1, 8) AS timeline
    FROM (SELECT pg_current_wal_insert_lsn() AS lsn WHERE NOT r.standby) p
  ) w ON true`;

/**
 * How many bytes of the source's WAL are missing in a copy that has ended its recovery; 0 when it has all
 * of it. Undefined when the positions cannot be compared, because it is not a copy of this part of the
 * source's history.
 */
export function missingWalBytes(source: WalHistory, copy: WalHistory): bigint | undefined {
  if (source.system !== copy.system || source.lsn === undefined) return undefined;
  const copyLsn = copy.timeline === source.timeline ? copy.lsn : switchPoint(copy.branches, source);
  if (copyLsn === undefined) return undefined;
  return copyLsn < source.lsn ? source.lsn - copyLsn : 0n;
}

/**
 * Finds the position where a later timeline branched off from the source's timeline. Each line has a
 * timeline, a position and a reason.
 */
function switchPoint(branches: string, { timeline }: WalHistory): bigint | undefined {
  const from = Number.parseInt(timeline ?? "", 16);
  for (const line of branches.split("\n")) {
    const [, id, position] = /^\s*(\d+)\s+([0-9A-F]+\/[0-9A-F]+)/i.exec(line) ?? [];
    if (Number(id) === from) return parseLsn(position);
  }
  return undefined;
}
