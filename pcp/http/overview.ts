/** Builds the dashboard's overview and session list, as defined in schema.ts. */

import { truncateBytes } from "../../core/base/truncate.ts";
import { clusterFindings, verdictOf } from "../../core/failover/diagnosis/verdict.ts";
import { promoterOf } from "../../core/failover/promotion/promotion_limits.ts";
import { standaloneServersOf } from "../../core/failover/servers/standalone.ts";
import { redactPasswords } from "../../core/log/redact.ts";
import { decodeWatchdogInfo } from "../../core/pcp/watchdog_info.ts";
import { type Client, clientsOf, WAITING_FOR_SERVER } from "../../core/reports/view/clients.ts";
import { summarize } from "../../core/reports/view/summary.ts";
import type { StatusSummary } from "../../core/reports/view/summary_schema.ts";
import type { AdminView } from "../../core/reports/view/view.ts";
import type { PcpServices } from "../services.ts";
import type { Overview, SessionRow, Sessions } from "./schema.ts";

export async function overviewOf(services: PcpServices, now: number): Promise<Overview> {
  await services.refresh();
  const view = services.view();
  const summary = summarize(view, now, services.events());
  const { cluster, config } = view;
  const watchdog = config.use_watchdog ? await watchdogOf(services) : null;
  const findings = clusterFindings(
    cluster,
    config,
    services.isDetachedByOperator,
    watchdog?.quorum,
  );
  const recovery = services.recovery();
  return {
    ...summary,
    promoter: promoterOf(config),
    recovery: recovery
      ? { node_id: recovery.node, step: recovery.step, share: recovery.share ?? null }
      : null,
    verdict: verdictOf(findings),
    findings: findings.map((finding) => {
      const { kind, node, message } = finding;
      return { kind, node_id: node ?? null, verdict: verdictOf([finding]), message };
    }),
    standalone_servers: standaloneServersOf(config),
    blockers: blockersOf(view, summary),
    watchdog,
  };
}

/** `heldSince` and the age of a transaction are each accurate to a second. */
const AGE_TOLERANCE_MS = 2000;

function blockersOf(view: AdminView, { locks, now }: StatusSummary): readonly SessionRow[] {
  if (locks.length === 0) return [];
  const isHead = ({ servers, heldSince = now }: Client) =>
    locks.some(
      ({ node_id, pid, transaction_seconds: age }) =>
        servers.some((server) => server.node === node_id && server.pid === pid) &&
        // Another client may have acquired the connection since the locks were checked.
        now - heldSince + AGE_TOLERANCE_MS >= 1000 * (age ?? 0),
    );
  // The node IDs of a standalone server are unrelated, and a shared connection has no single owner.
  return clientsOf(view)
    .filter((client) => !client.server && !client.shareReason && isHead(client))
    .map(rowOf);
}

async function watchdogOf(services: PcpServices): Promise<Overview["watchdog"]> {
  const info = decodeWatchdogInfo(await services.watchdogInfo(-1));
  const address = info.nodes[0]?.delegateIp ?? "";
  return {
    quorum: info.quorumStatus >= 0,
    virtual_address: address === "Not_Set" ? "" : address,
    members: info.nodes.map(({ nodeName, hostName, pgpoolPort, stateName }) => {
      return { name: nodeName, hostname: hostName, port: pgpoolPort, state: stateName };
    }),
  };
}

/** Statements are truncated to this many bytes. */
const STATEMENT_SIZE_MAX = 500;
/** The order of sessions by activity. Holders of connections precede their many waiters. */
const RANKS = ["Execute command", "Idle in transaction", WAITING_FOR_SERVER, "Connecting", "Idle"];

export function sessionsOf(
  view: AdminView,
  { search, limit }: { readonly search: string; readonly limit: number },
): Sessions {
  const wanted = search.toLowerCase();
  const matches = (text: string): boolean => text.toLowerCase().includes(wanted);
  const matchesClient = (client: Client): boolean => {
    const { pid, database, user, applicationName, host, status, statements } = client;
    const reason = client.pinReason ?? client.shareReason ?? "";
    const ids = `${pid} ${client.slotPid ?? ""}`;
    const texts = [ids, database, user, applicationName, host, status, reason];
    // Redaction is slow, so apply it only to statements that match.
    return (
      texts.some(matches) ||
      client.servers.some((server) => matches(String(server.pid))) ||
      statements.some(({ text }) => matches(text) && matches(redactPasswords(text)))
    );
  };
  const all = clientsOf(view);
  const found = wanted === "" ? [...all] : all.filter(matchesClient);
  const rank = ({ status }: Client) => RANKS.indexOf(status);
  const pinned = ({ pinReason }: Client) => Number(pinReason !== undefined);
  // Pinned clients come first, or the clients that wait for them could fill the list.
  found.sort(
    (a, b) => pinned(b) - pinned(a) || rank(a) - rank(b) || a.lastActivityAt - b.lastActivityAt,
  );
  return { total: found.length, sessions: found.slice(0, limit).map(rowOf) };
}

const rowOf = (client: Client): SessionRow => ({
  client: client.pid,
  database: client.database,
  user: client.user,
  application: client.applicationName,
  address: client.host,
  state: client.status,
  since: client.connectedAt,
  heard_at: client.lastActivityAt,
  server: client.server ?? null,
  connections: client.servers.map(({ node, pid }) => ({ node_id: node, pid })),
  held_since: client.heldSince ?? null,
  pin_reason: client.pinReason ?? null,
  share_reason: client.shareReason ?? null,
  statements: client.statements.map(({ node, text }) => {
    return { node_id: node, text: truncateBytes(redactPasswords(text), STATEMENT_SIZE_MAX) };
  }),
});
