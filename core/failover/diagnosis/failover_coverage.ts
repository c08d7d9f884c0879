/** Predicts what built-in promotion would do, for `pgpool init --failover`, `check --connect` and `doctor`. */

import type { NodeId } from "../../base/state.ts";
import { type Config, isUsed } from "../../config/schema.ts";
import { decidePromotion, SUSPENDED } from "../promotion/promotion.ts";
import { isPromotable } from "../promotion/promotion_candidate.ts";
import type { PrimaryInfo, PromotionInput, StandbyReport } from "../promotion/promotion_input.ts";
import { restartGraceMs } from "../promotion/promotion_limits.ts";
import { waitsForNamedStandbys } from "../promotion/promotion_startup.ts";
import { unmetPrecondition } from "../promotion/switchover.ts";
import { parseSyncNames } from "../synchronous/synchronous.ts";
import { failoverFencingRisk } from "../synchronous/synchronous_fencing.ts";
import type { Advice } from "./diagnosis.ts";
import type { FailoverServer } from "./failover_server.ts";
import {
  synchronousModeAdvice,
  synchronousModeBlocker,
  withManagedSettings,
} from "./synchronous_coverage.ts";

/**
 * Findings under "failover" mean that no standby would be promoted. Notes say which failures are
 * covered and what can be lost.
 */
export function assessFailover(
  config: Config,
  observed: readonly FailoverServer[],
): readonly Advice[] {
  if (!config.auto_promote) return suspensionAdvice(config);
  const servers = withManagedSettings(config, observed);
  const crash = simulateCrash(config, servers);
  if (crash === undefined)
    return [blocked("exactly one reachable server must be a primary", "Repair the cluster first.")];
  const unmanaged = synchronousModeBlocker(config, servers);
  const blocker = unmanaged
    ? blocked(unmanaged.why, unmanaged.fix)
    : promotionBlocker(config, crash);
  const warnings = [...nameAdvice(config, crash), ...servers.flatMap(configErrorAdvice)];
  if (blocker !== undefined) return [blocker, ...warnings];
  const standbys = servers.filter(
    ({ node }) => node !== crash.lost && config.backends[node]?.failover_priority !== 0,
  );
  return [
    ...warnings,
    ...foreignStandbyAdvice(crash),
    ...standbys.flatMap((standby) => successorAdvice(config, crash, standby)),
    ...servers.flatMap((server) => repointAdvice(config, server)),
    ...crash.standbys.flatMap((standby) => candidateAdvice(config, crash, standby)),
    ...servers.filter(({ rejectsReplication }) => rejectsReplication).map(hbaWarning),
    ...lagAdvice(crash),
    crashCoverage(config, crash),
    silenceCoverage(config, crash),
    startupCoverage(config, crash),
    dataLoss(config, crash),
    ...synchronousModeAdvice(config, observed),
    ...switchoverCoverage(config, crash, servers),
    rejoinCoverage(servers),
  ];
}

export const suspensionAdvice = ({ auto_promote }: Config): readonly Advice[] =>
  auto_promote ? [] : [blocked(SUSPENDED, "Set auto_promote = on after the maintenance.")];

export function isFencingSafe(config: Config, servers: readonly FailoverServer[]): boolean {
  const crash = simulateCrash(config, withManagedSettings(config, servers));
  return crash !== undefined && failoverFencingRisk(crash) === undefined;
}

type Crash = PromotionInput & { readonly primaryInfo: PrimaryInfo };

/** The input of the real decision if the primary crashed now. Undefined without a single primary. */
function simulateCrash(config: Config, servers: readonly FailoverServer[]): Crash | undefined {
  const [primary, rival] = servers.flatMap(({ primaryInfo }) => primaryInfo ?? []);
  if (primary === undefined || rival !== undefined) return undefined;
  const lost = primary.node;
  return {
    lost,
    lostName: configuredName(config, lost),
    mayReturn: true,
    oldPrimary: { kind: "refused" },
    fence: "none",
    synchronousFencing: false,
    mayBeRestarting: false,
    primaryInfo: primary,
    primaryLsn: primary.lsn,
    maxLag: config.failover_max_lag,
    standbys: servers
      .filter(({ node }) => node !== lost)
      .map((each) => {
        const priority = config.backends[each.node]?.failover_priority;
        // The servers were queried at different times, so an excluded one may only seem to be ahead.
        return { ...each, priority, lsn: priority === 0 ? 0n : each.lsn, streaming: false };
      }),
    detached: [],
    primaries: [],
    others: config.backends
      .filter((backend) => isUsed(backend) && backend.id !== lost)
      .map(({ id, application_name }) => ({ node: id, applicationName: application_name })),
  };
}

const configuredName = ({ backends }: Config, node: NodeId): string =>
  backends[node]?.application_name ?? "";

const note = (message: string, fix = ""): Advice => ({ impact: "note", message, fix });
const warning = (message: string, fix: string): Advice => ({
  impact: "configuration",
  message,
  fix,
});
const blocked = (why: string, fix: string): Advice => ({
  impact: "failover",
  message: `no standby would be promoted: ${why}`,
  fix,
});

export const SUPERUSER_HINT =
  "Set recovery_user to a superuser, with its password in recovery_password or pool_passwd.";

function promotionBlocker(config: Config, crash: Crash): Advice | undefined {
  const { lost, standbys } = crash;
  if (config.backends[lost]?.flag.allowToFailover === false)
    return blocked(`backend_flag${lost} is DISALLOW_TO_FAILOVER`, "Remove the flag.");
  // Any standby may have the most WAL when the primary fails.
  const denied = standbys.find(({ mayPromote, priority }) => !mayPromote && priority !== 0);
  if (denied !== undefined) {
    const user = config.recovery_user || config.sr_check_user;
    return blocked(
      `user "${user}" may not run pg_promote() on node ${denied.node}`,
      SUPERUSER_HINT,
    );
  }
  const decision = decidePromotion({ ...crash, maxLag: -1 });
  if (decision.kind !== "wait") return undefined;
  return blocked(
    decision.why,
    "Check the standbys, backend_application_name and synchronous_standby_names.",
  );
}

/** Not a blocker, because a burst of writes causes it briefly. */
function lagAdvice(crash: Crash): readonly Advice[] {
  const decision = decidePromotion(crash);
  if (decision.kind !== "wait" || asyncReason(crash) === undefined) return [];
  const message = `replication lag would prevent a promotion now: ${decision.why}`;
  return [
    {
      impact: "load",
      message,
      fix: "If this persists, check the standby or raise failover_max_lag.",
    },
  ];
}

function nameAdvice(config: Config, { standbys }: Crash): readonly Advice[] {
  return standbys.flatMap(({ node, applicationName = "", mayDisconnect }) => {
    const configured = configuredName(config, node);
    // An unprivileged user cannot read primary_conninfo.
    if (!mayDisconnect || configured === applicationName) return [];
    return warning(
      `node ${node} replicates as "${applicationName}", but backend_application_name${node} is "${configured}"`,
      "Make them equal and unique: pgpool identifies synchronous standbys by this name.",
    );
  });
}

const foreignStandbyAdvice = ({ standbys, primaryInfo }: Crash): readonly Advice[] =>
  standbys
    .filter(({ systemIdentifier }) => systemIdentifier !== primaryInfo.systemIdentifier)
    .map(({ node }) =>
      warning(
        `node ${node} is never promoted, because it belongs to another cluster`,
        `Check backend_hostname${node} and backend_port${node}.`,
      ),
    );

function configErrorAdvice({ node, configError }: FailoverServer): readonly Advice[] {
  if (configError === undefined) return [];
  return [
    warning(
      `node ${node} cannot reload its configuration: ${configError}`,
      "Fix the file. Until then the server cannot restart, follow a new primary or change its synchronous standbys.",
    ),
  ];
}

function repointAdvice(config: Config, server: FailoverServer): readonly Advice[] {
  const { node, repointBlocker } = server;
  if (repointBlocker === undefined || config.follow_primary_command !== "") return [];
  return [
    warning(
      `node ${node} could not be repointed to a new primary: ${repointBlocker}`,
      "pgpool changes primary_conninfo with ALTER SYSTEM. Allow that and move the setting to a configuration file, or set follow_primary_command.",
    ),
  ];
}

function candidateAdvice(config: Config, crash: Crash, standby: StandbyReport): readonly Advice[] {
  const { node, priority, isDelayed } = standby;
  const setting = `backend_failover_priority${node}`;
  if (priority !== 0) {
    if (!isDelayed || !isPromotable(standby)) return [];
    const message = `node ${node} has delayed or paused replay: it is promoted only as a last resort`;
    return [note(message, `To exclude it, set ${setting} = 0.`)];
  }
  const message = `node ${node} is never promoted (${setting} is 0)`;
  const rule = parseSyncNames(crash.primaryInfo.syncNames);
  const isListed =
    typeof rule === "object" && rule.names.includes(configuredName(config, node).toLowerCase());
  if (waitsForNamedStandbys(crash.primaryInfo) && !isListed) return [note(message)];
  return [
    warning(
      `${message}, and blocks a failover if it has the most WAL`,
      "To avoid that, use synchronous replication and list only the other servers in synchronous_standby_names.",
    ),
  ];
}

/** Problems that appear only after `standby` is promoted. */
function successorAdvice(config: Config, crash: Crash, standby: FailoverServer): readonly Advice[] {
  const { node, syncNames } = standby;
  const after = `after a promotion of node ${node}`;
  const sameList = "Set synchronous_standby_names on every server, and list all servers in it.";
  const followers = crash.standbys.filter((each) => each.node !== node);
  if (config.follow_primary_command === "" && followers.some(({ mayDisconnect }) => !mayDisconnect))
    return [
      warning(
        `${after}, the other standbys may not follow it`,
        `This requires ${PRIVILEGES}, or follow_primary_command.`,
      ),
    ];
  const rule = parseSyncNames(syncNames);
  if (typeof rule !== "object") {
    if (asyncReason(crash) !== undefined || config.synchronous_mode === "on") return [];
    return [warning(`${after}, replication would be asynchronous`, sameList)];
  }
  const canFollow = ({ repointBlocker, configError }: StandbyReport) =>
    (repointBlocker ?? configError) === undefined || config.follow_primary_command !== "";
  const following = followers.filter(canFollow);
  const listed = following.filter((each) =>
    rule.names.some(
      (name) => name === "*" || name === configuredName(config, each.node).toLowerCase(),
    ),
  );
  if (listed.length >= rule.count) return [];
  return [
    warning(
      `${after}, commits would wait: too few standbys remain for synchronous_standby_names = '${syncNames}'`,
      following.length < rule.count
        ? "Add a standby, or rejoin the old primary after each failover."
        : sameList,
    ),
  ];
}

const hbaWarning = ({ node }: FailoverServer): Advice =>
  warning(
    `no standby could follow node ${node}: its pg_hba.conf rejects replication at backend_hostname${node}`,
    "Add replication entries for the other servers, or synchronous commits will hang after its promotion.",
  );

const PRIVILEGES = "a superuser as recovery_user and PostgreSQL 13 or later";

function crashCoverage(config: Config, { lost }: Crash): Advice {
  const seconds = restartGraceMs(config.backends[lost]) / 1000;
  const message = "primary crash or shutdown: a standby is promoted";
  if (seconds > 0) return note(`${message}, unless the primary restarts within ${seconds} s`);
  return note(
    `${message}, even during a restart`,
    "To allow for a restart, set health_check_period and health_check_max_retries.",
  );
}

function silenceCoverage(config: Config, crash: Crash): Advice {
  const subject = "primary host or network failure";
  const uncovered = (why: string, fix: string) => note(`${subject}: not covered (${why})`, fix);
  const primary = config.backends[crash.lost];
  if (primary?.health_check_period === 0)
    return uncovered("health checks are disabled", "Set health_check_period.");
  if (config.fence_command !== "")
    return note(`${subject}: a standby is promoted if fence_command succeeds`);
  const risk = failoverFencingRisk(crash);
  if (risk !== undefined)
    return uncovered(
      risk,
      "Set fence_command, or use synchronous_fencing with synchronous_mode or named synchronous standbys.",
    );
  if (!config.synchronous_fencing)
    return uncovered("synchronous_fencing is off", "These servers allow synchronous_fencing = on.");
  return note(`${subject}: a standby is promoted after synchronous fencing`);
}

function startupCoverage(config: Config, { primaryInfo }: Crash): Advice {
  const subject = "primary failure while pgpool is stopped";
  if (!config.promote_at_startup)
    return note(`${subject}: not covered (promote_at_startup is off)`);
  if (config.failover_max_lag < 0 || waitsForNamedStandbys(primaryInfo))
    return note(`${subject}: a standby is promoted at startup if all standbys respond`);
  return note(
    `${subject}: not covered (the replication lag would be unknown)`,
    "Use named synchronous standbys, or accept any loss with failover_max_lag = -1.",
  );
}

/** Why commits do not wait for a standby; undefined if they do. */
const asyncReason = ({ primaryInfo }: Crash): string | undefined =>
  parseSyncNames(primaryInfo.syncNames) === undefined
    ? "replication is asynchronous"
    : primaryInfo.asyncCommit;

function dataLoss({ failover_max_lag: maxLag }: Config, crash: Crash): Advice {
  const subject = "data loss in a failover";
  const reason = asyncReason(crash);
  if (reason === undefined)
    return note(`${subject}: none, except in sessions that lower synchronous_commit`);
  const amount =
    maxLag < 0
      ? "unlimited"
      : `up to ${maxLag} bytes of WAL (failover_max_lag), plus the commits since the last check`;
  return note(`${subject}: ${amount}`, `Acknowledged commits can be lost because ${reason}.`);
}

function switchoverCoverage(
  config: Config,
  { lost }: Crash,
  servers: readonly FailoverServer[],
): readonly Advice[] {
  const states = servers.flatMap(({ switchover }) => switchover ?? []);
  const primary = states.find(({ node }) => node === lost);
  if (primary === undefined)
    return [note("switchover: not available", `It requires ${PRIVILEGES}.`)];
  const refusals = states
    .filter((target) => target !== primary)
    .flatMap((target) => {
      const standbys = servers.filter(({ node }) => node !== target.node);
      const names = standbys.map(({ node }) => configuredName(config, node));
      const why = unmetPrecondition(primary, target, names);
      return why === undefined
        ? []
        : note(`switchover to node ${target.node}: not available (${why})`);
    });
  if (refusals.length > 0) return refusals;
  return [
    note(
      "switchover: available, but it needs --force with unlogged data and can strand slots and standbys",
      'To list them, run "pgpool pcp promote_node -s --dry-run -n NODE".',
    ),
  ];
}

function rejoinCoverage(servers: readonly FailoverServer[]): Advice {
  const subject = 'old primary: "pgpool rejoin" makes it a standby';
  if (servers.every(({ canRewind }) => canRewind)) return note(`${subject} with pg_rewind`);
  return note(
    `${subject}, but may need a full copy`,
    "To allow pg_rewind, enable wal_log_hints and full_page_writes on every server.",
  );
}
