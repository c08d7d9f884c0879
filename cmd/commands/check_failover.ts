/** Queries the servers as built-in promotion would, without changing them. */
import { setTimeout } from "node:timers/promises";
import { type Config, isUsed } from "../../core/config/schema.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import {
  assessFailover,
  SUPERUSER_HINT,
  suspensionAdvice,
} from "../../core/failover/diagnosis/failover_coverage.ts";
import type { FailoverServer } from "../../core/failover/diagnosis/failover_server.ts";
import {
  WAL_HANG_HINT,
  WalHangDetector,
  walHangMessage,
} from "../../core/failover/primary/wal_hang.ts";
import { STUCK_PROMOTION_HINT } from "../../core/failover/promotion/promotion_limits.ts";
import { slotAdvice } from "../../core/failover/replication/slot_faults.ts";
import type { SlotServer } from "../../core/failover/replication/slots.ts";
import { loginFault } from "../../core/failover/replication/standby_logins.ts";
import {
  promotionLogin,
  queryPrimaryInfo,
  queryWalActivity,
  reportOf,
} from "../../proxy/failover/promotion/promotion_queries.ts";
import { hasPendingPromotion } from "../../proxy/failover/promotion/promotion_replay.ts";
import { queryServer } from "../../proxy/failover/promotion/switchover_queries.ts";
import {
  LOGIN_TEST_TIMEOUT_MS,
  testLogins,
} from "../../proxy/failover/replication/login_queries.ts";
import { querySlotServer } from "../../proxy/failover/replication/slot_queries.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import {
  classifyFailure,
  type ProbeDeps,
  reasonOf,
  withBackend,
} from "../../proxy/server/connection.ts";
import { checkReplay } from "./check_replay.ts";

type CheckedServer = FailoverServer &
  SlotServer & { readonly isWalHung: boolean; readonly isPromotionPending: boolean };

const QUERY_TIMEOUT_MS = 10_000;
const WAL_POLL_MS = 100;

const SETTINGS_QUERY = `
  SELECT pg_catalog.current_setting('synchronous_standby_names'),
         pg_catalog.current_setting('full_page_writes') = 'on'
           AND 'on' IN (pg_catalog.current_setting('wal_log_hints'), pg_catalog.current_setting('data_checksums')),
         CASE WHEN NOT pg_catalog.current_setting('is_superuser')::bool THEN 'the user is not a superuser'
           WHEN pg_catalog.current_setting('allow_alter_system', true) = 'off' THEN 'allow_alter_system is off'
           WHEN source = 'command line' THEN 'it is set on the command line' END,
         setting = pg_catalog.current_setting('pgpool.synchronous_standby_names', true)
  FROM pg_catalog.pg_settings WHERE name = 'synchronous_standby_names'`;

/** Ignores addresses, because those from which the other servers would connect are unknown. */
const REPLICATION_RULES_QUERY = `
  SELECT 1 FROM pg_catalog.pg_hba_file_rules
  WHERE 'replication' = ANY (database) AND auth_method <> 'reject'
    AND (type = 'local') = (pg_catalog.inet_server_addr() IS NULL)`;

export const usesBuiltInPromotion = (config: Config): boolean =>
  config.backend_clustering_mode === "streaming_replication" &&
  config.failover_method === "promote" &&
  config.failover_command === "" &&
  config.backends.filter(isUsed).length > 1;

export async function checkFailover(deps: ProbeDeps): Promise<readonly Advice[]> {
  return (await Promise.all([checkReplay(deps), checkPromotion(deps)])).flat();
}

async function checkPromotion(deps: ProbeDeps): Promise<readonly Advice[]> {
  if (!usesBuiltInPromotion(deps.config())) return [];
  const { servers, failures } = await readFailoverServers(deps);
  const hasPrimary = servers.some(({ primaryInfo }) => primaryInfo !== undefined);
  const pending = servers
    .filter((each) => !hasPrimary && each.isPromotionPending)
    .map(pendingPromotionAdvice);
  if (failures.length > 0 && !hasPrimary)
    return [...pending, ...suspensionAdvice(deps.config()), ...failures];
  return [
    ...pending,
    ...failures,
    ...servers.filter(({ isWalHung }) => isWalHung).map(walHangAdvice),
    ...(await checkReplicationLogins(deps, servers)),
    ...assessFailover(deps.config(), servers),
    ...checkSlots(deps.config(), servers),
  ];
}

const pendingPromotionAdvice = ({ node }: CheckedServer): Advice => ({
  impact: "outage",
  message: `the promotion of node ${node} is still pending`,
  fix: STUCK_PROMOTION_HINT,
});

const walHangAdvice = ({ node }: CheckedServer): Advice => ({
  impact: "outage",
  message: walHangMessage(node),
  fix: WAL_HANG_HINT,
});

/** Waits only while a WAL write is in progress and the flush position stays the same. */
async function detectWalHang(backend: Backend): Promise<boolean> {
  const detector = new WalHangDetector();
  const first = await queryWalActivity(backend);
  for (let sample = first; sample.isWritingWal && sample.lsn === first.lsn;) {
    if (detector.update(sample, performance.now())) return true;
    await setTimeout(WAL_POLL_MS);
    sample = await queryWalActivity(backend);
  }
  return false;
}

async function checkReplicationLogins(
  deps: ProbeDeps,
  servers: readonly CheckedServer[],
): Promise<readonly Advice[]> {
  const [primary, rival] = servers.filter(({ primaryInfo }) => primaryInfo !== undefined);
  if (primary === undefined || rival !== undefined) return [];
  const members = servers.filter((each) => each.systemIdentifier === primary.systemIdentifier);
  const scope = { primary: primary.node, nodes: members.map(({ node }) => node) };
  const config = deps.config();
  const limit = { timeoutMs: LOGIN_TEST_TIMEOUT_MS, signal: new AbortController().signal };
  const advice: Advice[] = [];
  // One at a time, because each test uses one of the target's max_wal_senders.
  for (const { node } of members.filter((each) => each !== primary && each.mayDisconnect)) {
    try {
      const tests = await withBackend(deps, node, promotionLogin(config), limit, (backend) =>
        testLogins(backend, config, scope),
      );
      for (const { message, detail, hint } of tests
        .flatMap((each) => each.failure ?? [])
        .map(loginFault))
        advice.push({ impact: "failover", message: `${message}: ${detail}`, fix: hint ?? "" });
    } catch (error) {
      const message = `could not test the replication logins of node ${node}: ${reasonOf(error)}`;
      advice.push({ impact: "monitoring", message, fix: "" });
    }
  }
  return advice;
}

function checkSlots(config: Config, servers: readonly CheckedServer[]): readonly Advice[] {
  const [primary, rival] = servers.filter(({ primaryInfo }) => primaryInfo !== undefined);
  if (primary === undefined || rival !== undefined) return [];
  const standbys = servers.filter((server) => server !== primary);
  return slotAdvice(primary, standbys, config.manage_failover_slots);
}

export async function readFailoverServers(
  deps: ProbeDeps,
): Promise<{ readonly servers: readonly CheckedServer[]; readonly failures: readonly Advice[] }> {
  const login = promotionLogin(deps.config());
  const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal: new AbortController().signal };
  const queries = deps
    .config()
    .backends.filter(isUsed)
    .map(({ id }) =>
      withBackend(deps, id, login, limit, readServer).catch(
        (error: unknown): Advice => ({
          impact: "failover",
          message: `built-in promotion cannot use node ${id} as ${login.parameter} "${login.user}": ${reasonOf(error)}`,
          fix:
            classifyFailure(error) === "alive"
              ? SUPERUSER_HINT
              : "Check that the server is running.",
        }),
      ),
    );
  const results = await Promise.all(queries);
  return {
    servers: results.filter((result) => "node" in result),
    failures: results.filter((result) => "impact" in result),
  };
}

async function readServer(backend: Backend): Promise<CheckedServer | Advice> {
  if (backend.major < 12) {
    const message = `built-in promotion cannot use node ${backend.node}, which runs PostgreSQL ${backend.major}`;
    return {
      impact: "failover",
      message,
      fix: "Upgrade to PostgreSQL 12 or later, or use failover_command.",
    };
  }
  const primaryInfo = await queryPrimaryInfo(backend);
  const report = await reportOf(backend);
  if (report === undefined) throw new Error("it reports no WAL position");
  const [[syncNames = "", canRewind, syncBlocker, isSyncManaged] = []] = await queryRows(
    backend,
    SETTINGS_QUERY,
  );
  return {
    ...report,
    ...(await querySlotServer(backend)),
    primaryInfo,
    syncNames,
    syncBlocker,
    isSyncManaged: isSyncManaged === "t",
    isWalHung: primaryInfo !== undefined && (await detectWalHang(backend)),
    isPromotionPending:
      report.inRecovery && report.mayDisconnect === true && (await hasPendingPromotion(backend)),
    switchover: report.mayDisconnect ? await queryServer(backend) : undefined,
    canRewind: canRewind === "t",
    rejectsReplication:
      report.mayDisconnect === true &&
      (await queryRows(backend, REPLICATION_RULES_QUERY)).length === 0,
  };
}
