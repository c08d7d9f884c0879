/** The checks before a reload moves the cluster to other servers. */

import { ConfigError } from "../../core/base/errors.ts";
import { type ClusterState, type NodeId, settledPrimaryOrMain } from "../../core/base/state.ts";
import type { Loaded } from "../../core/config/load.ts";
import {
  type Login,
  missingLogins,
  needsPause,
  type ServerReport,
  serverLoginOf,
} from "../../core/config/move_rules.ts";
import type { Config } from "../../core/config/schema.ts";
import { movesCluster, onlyServerOf, writeNodes } from "../../core/config/server_move.ts";
import { serverOf } from "../../core/failover/primary/primary_record.ts";
import { statementCountOf } from "../../core/reports/view/counters.ts";
import type { AdminView } from "../../core/reports/view/view.ts";
import type { ClientService } from "../../proxy/engine/client_service.ts";
import type { NodeProbe } from "../../proxy/failover/health/probes.ts";
import { inspectServer } from "../../proxy/failover/servers/inspect_server.ts";
import { surveyServers } from "../../proxy/failover/servers/survey.ts";
import { nodeAddress } from "../../proxy/server/address.ts";
import { type ProbeDeps, reasonOf } from "../../proxy/server/connection.ts";
import { discoverServers, hasNewSource } from "./member_source.ts";
import type { Pauses } from "./pause/pauses.ts";

const NOT_MOVED = "cannot move the cluster to the new server addresses";

/** Where a reload moves the cluster. */
export type Move = {
  readonly primary: NodeId;
  readonly address: string;
  readonly serverId?: string | undefined;
  /** Set if they were probed during a pause. */
  readonly servers?: Config["backends"];
};

export type MoveContext = {
  readonly next: Loaded;
  /** For the servers in use. */
  readonly current: ProbeDeps;
  /** Calls `run` with the passwords and certificates of a configuration that does not apply yet. */
  readonly withProbeDeps: <T>(config: Config, run: (deps: ProbeDeps) => Promise<T>) => Promise<T>;
  readonly pathOf: (name: string) => string;
  readonly hasUrlFile: boolean;
  readonly pauses: Pick<Pauses, "isComplete" | "covers" | "expiryOf">;
  readonly clients: Pick<ClientService, "refresh" | "view">;
  readonly cluster: { readonly state: ClusterState };
  readonly recovery: { readonly isRunning: boolean };
};

/** Undefined if writes stay where they are. @throws ConfigError if the cluster cannot move */
export async function planMove(context: MoveContext): Promise<Move | undefined> {
  const { next, current, cluster, pauses } = context;
  // Without a pause, a new source only reports other members of the same cluster.
  const isMove =
    movesCluster(writeNodes(cluster.state), next.config) ||
    (pauses.isComplete && hasNewSource(current.config(), next.config));
  if (!isMove) return undefined;
  const only = onlyServerOf(current.config()) && onlyServerOf(next.config);
  if (only === undefined) return await planClusterMove(context);
  const move = { primary: only.id, address: serverOf(only) };
  // As in PgBouncer, the address changes without a pause, and even if the new server is down.
  if (next.config.pgbouncer) return move;
  return { ...move, serverId: await checkOnlyServer(context, only.id) };
}

/**
 * A dry run of a reload during a pause. The servers are identified by `serverIdSql`.
 *
 * @throws ConfigError unless writes go to either server now, and would then go to `to`
 */
export async function checkMove(context: MoveContext, from: string, to: string): Promise<void> {
  const pauses = { isComplete: true, covers: () => true, expiryOf: () => undefined };
  const move = await planMove({ ...context, pauses });
  const clients = await clientLogins(context);
  const now = await inspectWriter(context, clients);
  const idOf = (report: ServerReport) => {
    if (report.kind === "queried") return report.serverId;
    throw new ConfigError("pgpool could not identify its primary", {
      detail: `It could not log in as sr_check_user: ${report.reason}.`,
    });
  };
  if (idOf(now) !== from && idOf(now) !== to)
    throw new ConfigError("the primary of pgpool is neither the source nor the target");
  const nextId = move
    ? (move.serverId ??
      idOf(await inspectNext(context, context.next.config, move.primary, clients)))
    : idOf(now);
  if (nextId === to) return;
  throw new ConfigError("a reload would not move pgpool to the target", {
    detail: move
      ? `The configuration file leads to another server, ${move.address}.`
      : "The configuration file still has the addresses of the source.",
  });
}

async function planClusterMove(context: MoveContext): Promise<Move> {
  requireMovable(context);
  const config = await withNewServers(context.next, context.pathOf);
  const { node, serverId } = await context.withProbeDeps(config, findNewPrimary);
  const clients = await clientLogins(context);
  const next = await inspectNext(context, config, node, clients);
  if (next.kind !== "queried") throw unverified(next.reason);
  await requireLogins(context, clients, next, () => inspectWriter(context, clients));
  requireMovable(context); // the pause may have expired meanwhile
  const address = serverOf(nodeAddress(config, node));
  return { primary: node, address, serverId, servers: config.backends };
}

/** Resolves to the ID of the new server, if known. */
async function checkOnlyServer(context: MoveContext, node: NodeId): Promise<string | undefined> {
  const clients = await clientLogins(context);
  const [old, next] = await Promise.all([
    inspectWriter(context, clients),
    inspectNext(context, context.next.config, node, clients),
  ]);
  if (next.kind === "unreachable" && old.kind === "queried") throw unverified(next.reason);
  await requireLogins(context, clients, next, async () => old);
  const wasUsed = clients.length > 0 || hasRunStatements(context.clients.view());
  // A URL file applies when it is written, so it cannot be edited ahead of a switch.
  if (!context.hasUrlFile && needsPause(old, next, wasUsed)) {
    const reason = [old, next].flatMap((each) => (each.kind === "queried" ? [] : each.reason))[0];
    const moved = clients.filter((client) => serverLoginOf(context.next.config, client));
    if (!context.pauses.covers(moved.map(({ database }) => database))) {
      throw notPaused(
        context,
        reason === undefined
          ? "The new address leads to another cluster."
          : `The new address may lead to another cluster. Could not compare the servers: ${reason}.`,
      );
    }
  }
  return next.kind === "queried" ? next.serverId : undefined;
}

/** Without a pause, open transactions would commit on the old primary while others use the new one. */
function requireMovable(context: MoveContext): void {
  const { pauses, cluster, recovery } = context;
  if (!pauses.isComplete) throw notPaused(context);
  const running = recovery.isRunning ? "online recovery" : cluster.state.ongoing;
  if (running !== undefined) throw new ConfigError(`${NOT_MOVED}: ${running} is in progress`);
}

const notPaused = ({ pauses }: MoveContext, detail?: string) =>
  new ConfigError(
    `${NOT_MOVED}: ${pauses.expiryOf(undefined)?.message ?? "clients are not paused"}`,
    {
      detail,
      hint: "Run PAUSE, wait until the new primary has all changes, then run RELOAD and RESUME.",
    },
  );

const refusal = (problems: readonly string[]) =>
  new ConfigError(NOT_MOVED, {
    detail: problems.join("\n"),
    hint: "The previous servers remain in use. Correct the new servers or their addresses, and reload again.",
  });

const unverified = (reason: string) => refusal([`Could not query the new primary: ${reason}.`]);

/** `inspectOld` is called only if necessary, since the old primary may hang. */
async function requireLogins(
  context: MoveContext,
  clients: readonly Login[],
  next: ServerReport,
  inspectOld: () => Promise<ServerReport>,
): Promise<void> {
  if (next.kind !== "queried") return;
  const missing = (old?: ServerReport) =>
    missingLogins(
      clients,
      {
        config: context.current.config(),
        catalog: old?.kind === "queried" ? old.catalog : undefined,
      },
      { config: context.next.config, catalog: next.catalog },
    );
  const problems = missing().length > 0 ? missing(await inspectOld()) : [];
  if (problems.length > 0) throw refusal(["The new primary is incomplete.", ...problems]);
}

/** Pools count too, since short-lived clients may all be disconnected at this moment. */
async function clientLogins({ clients }: MoveContext): Promise<readonly Login[]> {
  await clients.refresh();
  const view = clients.view();
  const sessions = view.processes().flatMap(({ pools }) => pools.flatMap((pool) => pool ?? []));
  return [...view.pooledClients(), ...sessions, ...view.serverPools()]
    .filter(({ server }) => server === undefined)
    .map(({ database, user }) => ({ database, user }));
}

const hasRunStatements = (view: AdminView): boolean =>
  view.cluster.nodes.some(({ id }) => statementCountOf(view.node(id).counters) > 0);

const serverLogins = (config: Config, clients: readonly Login[]): Login[] =>
  clients.flatMap((client) => serverLoginOf(config, client) ?? []);

async function inspectWriter(
  { current, cluster }: MoveContext,
  clients: readonly Login[],
): Promise<ServerReport> {
  const node = settledPrimaryOrMain(cluster.state) ?? onlyServerOf(current.config())?.id;
  if (node === undefined) return { kind: "unreachable", reason: "there is no primary" };
  return await inspectServer(current, node, serverLogins(current.config(), clients));
}

const inspectNext = (
  context: MoveContext,
  config: Config,
  node: NodeId,
  clients: readonly Login[],
) =>
  context.withProbeDeps(config, (deps) => inspectServer(deps, node, serverLogins(config, clients)));

/** Adds the servers of `cluster_source`. @throws ConfigError if it does not respond */
async function withNewServers(loaded: Loaded, pathOf: (name: string) => string): Promise<Config> {
  try {
    return await discoverServers(loaded, pathOf);
  } catch (error) {
    throw new ConfigError(NOT_MOVED, {
      detail: `Could not query cluster_source: ${reasonOf(error)}.`,
    });
  }
}

/** @throws ConfigError unless all servers respond, and form one cluster */
async function findNewPrimary(deps: ProbeDeps): Promise<NodeProbe> {
  const { primaries, foreign, failures } = await surveyServers(deps, new AbortController().signal);
  const nameOf = (node: NodeId) => `node ${node} (${serverOf(deps.addressOf(node))})`;
  const problems = [
    ...[...failures].map(([node, why]) => `Could not query ${nameOf(node)}: ${why}.`),
    ...[...foreign].map(
      ([node, why]) => `The primary is not replicated by ${nameOf(node)}: ${why}.`,
    ),
  ];
  const [primary] = primaries;
  // An ALWAYS_PRIMARY node may be another name of one of the servers.
  if (new Set(primaries.map(({ identity, node }) => identity?.id ?? node)).size > 1)
    problems.push(
      `Several servers accept writes: ${primaries.map(({ node }) => nameOf(node)).join(", ")}.`,
    );
  else if (primary === undefined && failures.size === 0) problems.push("No server is a primary.");
  if (primary !== undefined && problems.length === 0) {
    const { backends } = deps.config();
    return primaries.find(({ node }) => backends[node]?.flag.alwaysPrimary) ?? primary;
  }
  throw refusal(problems);
}
