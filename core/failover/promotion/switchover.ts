/**
 * Decisions of the built-in switchover. The primary is demoted to a standby, and then exactly one
 * server is promoted: the target, or the old primary to roll back. That choice is recorded in a
 * journal on the old primary, so that any pgpool can complete the switchover.
 */

import { type ClusterState, type NodeId, nodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import { parseConninfo } from "../servers/conninfo.ts";
import { parseSyncNames } from "../synchronous/synchronous.ts";

/** How long open transactions may delay a switchover. */
export const SWITCHOVER_DRAIN_MS = 2000;

type Rules = Pick<Config, "failover_method" | "failover_command">;

export const hasBuiltinSwitchover = ({ mode }: ClusterState, rules: Rules): boolean =>
  mode === "streaming_replication" &&
  rules.failover_method === "promote" &&
  rules.failover_command === "";

/** A switchover to such a node only detaches the old primary. */
export const isAlreadyPromoted = (node: NodeId, { nodes }: ClusterState): boolean =>
  nodes[node]?.serverRole === "primary" && nodes[node]?.isSuperseded !== true;

export const isBuiltinSwitchover = (to: NodeId, state: ClusterState, rules: Rules): boolean =>
  hasBuiltinSwitchover(state, rules) && !isAlreadyPromoted(to, state);

export type SwitchoverNodes = { readonly from: NodeId; readonly to: NodeId };

export type Journal = SwitchoverNodes & {
  /** Distinguishes attempts, so that a deposed leader cannot affect a later one. */
  readonly id: number;
  /** The timeline before the switchover. */
  readonly timeline: number;
  /** The server to promote. Proposals are appended, and the first one wins. */
  readonly chosen?: NodeId;
};

export const journalHeader = ({ id, from, to, timeline }: Journal): string =>
  `id=${id} from=${from} to=${to} timeline=${timeline}`;

export const journalProposal = (node: NodeId): string => `primary=${node}`;

export function parseJournal(text: string): Journal | undefined {
  const match = /^id=(\d+) from=(\d+) to=(\d+) timeline=(\d+)\n(?:primary=(\d+)\n)?/.exec(text);
  if (match === null) return undefined;
  const [, id, from, to, timeline, chosen] = match;
  return {
    id: Number(id),
    from: nodeId(Number(from)),
    to: nodeId(Number(to)),
    timeline: Number(timeline),
    ...(chosen !== undefined && { chosen: nodeId(Number(chosen)) }),
  };
}

export type SwitchoverServer = {
  readonly node: NodeId;
  /** "demoting": still writable, but standby.signal exists. */
  readonly role: "primary" | "demoting" | "standby";
  readonly systemIdentifier: string;
  readonly timeline: number;
  readonly isStreaming: boolean;
  readonly settings: ReadonlyMap<string, string>;
  readonly journal: Journal | undefined;
};

/** What the primary needs in order to restart as a standby and follow the target. */
const DEMOTION_SETTINGS = {
  restart_after_crash: "on",
  hot_standby: "on",
  recovery_target_timeline: "latest",
  recovery_target: "",
  recovery_target_lsn: "",
  recovery_target_name: "",
  recovery_target_time: "",
  recovery_target_xid: "",
};

/** A standby stops replay if one of these is lower than on its primary. */
const CAPACITY_SETTINGS = [
  "max_connections",
  "max_locks_per_transaction",
  "max_prepared_transactions",
  "max_wal_senders",
  "max_worker_processes",
];

/** The keys of `SwitchoverServer.settings`. */
export const SWITCHOVER_SETTINGS: readonly string[] = [
  ...Object.keys(DEMOTION_SETTINGS),
  ...CAPACITY_SETTINGS,
  "allow_alter_system",
  "archive_mode",
  "is_superuser",
  "max_replication_slots",
  "primary_conninfo",
  "primary_slot_name",
  "server_version_num",
  "synchronous_standby_names",
];

export const settingOf = ({ settings }: SwitchoverServer, name: string): string =>
  settings.get(name) ?? "";

/** Why the switchover cannot start. `standbyNames` are the application names of the future standbys. */
export function unmetPrecondition(
  primary: SwitchoverServer,
  target: SwitchoverServer,
  standbyNames: readonly string[],
): string | undefined {
  const [from, to] = [`node ${primary.node}`, `node ${target.node}`];
  if (settingOf(primary, "is_superuser") !== "on") return "recovery_user must be a superuser";
  if (Number(settingOf(primary, "server_version_num")) < 130_000)
    return "PostgreSQL 13 or later is required";
  if (primary.role !== "primary") return `${from} is in recovery or has a standby.signal file`;
  if (target.systemIdentifier !== primary.systemIdentifier)
    return `${to} belongs to another cluster`;
  if (!target.isStreaming || target.timeline !== primary.timeline)
    return `${to} is not streaming on timeline ${primary.timeline}`;
  if (parseConninfo(settingOf(target, "primary_conninfo")) === undefined)
    return `could not parse primary_conninfo of ${to}`;
  for (const [name, value] of Object.entries(DEMOTION_SETTINGS)) {
    if (settingOf(primary, name) !== value) return `${from} needs ${name} = '${value}'`;
  }
  const obstacle = followObstacle(primary, target);
  if (obstacle !== undefined) return `${from} could not follow ${to}: ${obstacle}`;
  if (!canCommit(target, standbyNames))
    return `commits would block: too few attached nodes match synchronous_standby_names of ${to}`;
  return undefined;
}

/** The setting that keeps `server` from following `target` after its promotion, if any. */
export function followObstacle(
  server: SwitchoverServer,
  target: SwitchoverServer,
): string | undefined {
  if (settingOf(server, "allow_alter_system") === "off")
    return "allow_alter_system is off, so pgpool cannot set primary_conninfo";
  if (settingOf(server, "recovery_target_timeline") !== "latest")
    return "recovery_target_timeline is not 'latest'";
  const lower = CAPACITY_SETTINGS.find(
    (name) => Number(settingOf(server, name)) < Number(settingOf(target, name)),
  );
  return lower && `node ${target.node} has a higher ${lower}`;
}

/** Whether these standbys satisfy the server's synchronous_standby_names. */
export function canCommit(server: SwitchoverServer, standbyNames: readonly string[]): boolean {
  const rule = parseSyncNames(settingOf(server, "synchronous_standby_names"));
  if (typeof rule !== "object") return rule === undefined;
  const matches = (name: string) =>
    rule.names.includes("*") || rule.names.includes(name.toLowerCase());
  return standbyNames.filter(matches).length >= rule.count;
}

export type CompletionStep = { readonly journal: Journal } & (
  | { readonly kind: "roll_back" }
  | { readonly kind: "promote"; readonly node: NodeId }
  | { readonly kind: "wait"; readonly why: string }
  | { readonly kind: "finish"; readonly primary: NodeId; readonly wasPromoted: boolean }
);

/**
 * The next step of an unfinished switchover, if the reachable `servers` show one. `knownTimeline`
 * is that of the last known primary.
 */
export function nextCompletionStep(
  servers: readonly SwitchoverServer[],
  knownTimeline: number,
): CompletionStep | undefined {
  // A base backup or pg_rewind may have copied a journal to another node.
  const [journal] = servers
    .flatMap(({ node, journal }) => (journal?.from === node ? [journal] : []))
    .sort((a, b) => b.timeline - a.timeline);
  if (journal === undefined) return undefined;
  const latest = Math.max(knownTimeline, ...servers.map(({ timeline }) => timeline));
  const chosen = servers.find(({ node }) => node === journal.chosen);
  const wasPromoted = latest > journal.timeline;
  if (chosen?.role === "primary" && chosen.timeline === latest)
    return { kind: "finish", journal, primary: chosen.node, wasPromoted };
  if (wasPromoted) return undefined; // the journal is stale
  if (journal.chosen === undefined) return { kind: "roll_back", journal };
  if (chosen?.role === "standby") return { kind: "promote", journal, node: chosen.node };
  const state =
    chosen === undefined ? "is unreachable and may have been promoted" : "is restarting";
  return { kind: "wait", journal, why: `node ${journal.chosen} ${state}` };
}
