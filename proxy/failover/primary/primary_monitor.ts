/** Caches the primary's WAL position and replication settings, which a promotion needs after it is lost. */

import type { NodeId } from "../../../core/base/state.ts";
import { isUsed } from "../../../core/config/schema.ts";
import { isUnchanged } from "../../../core/failover/primary/acceptance.ts";
import { serverOf } from "../../../core/failover/primary/primary_record.ts";
import {
  WAL_HANG_HINT,
  WalHangDetector,
  walHangMessage,
} from "../../../core/failover/primary/wal_hang.ts";
import { SUSPENDED } from "../../../core/failover/promotion/promotion.ts";
import {
  synchronousSince,
  withFormerStandbys,
} from "../../../core/failover/synchronous/synchronous.ts";
import { classifyFailure, reasonOf } from "../../server/connection.ts";
import {
  type PrimaryReport,
  queryPrimaryInfo,
  type ServerAccess,
} from "../promotion/promotion_queries.ts";
import type { LastPrimary } from "./last_primary.ts";

export class PrimaryMonitor {
  readonly #servers: ServerAccess;
  readonly #lastPrimary: LastPrimary;
  readonly #reportWalHang: (node: NodeId, isHung: boolean) => void;
  readonly #walHang = new WalHangDetector();
  #hungNode: NodeId | undefined;
  readonly #verify: (node: NodeId) => Promise<boolean>;
  #last: PrimaryReport | undefined;
  #downSince: number | undefined;
  #lastWarning = "";
  #wasSuspended = false;

  /** `verify` resolves to whether a primary that has restarted still has every acknowledged commit. */
  constructor(
    servers: ServerAccess,
    lastPrimary: LastPrimary,
    verify: (node: NodeId) => Promise<boolean>,
    reportWalHang: (node: NodeId, isHung: boolean) => void,
  ) {
    this.#verify = verify;
    this.#reportWalHang = reportWalHang;
    this.#servers = servers;
    this.#lastPrimary = lastPrimary;
  }

  /** The last sample, if it is from this node. */
  reportOf(node: NodeId): PrimaryReport | undefined {
    return this.#last?.node === node ? this.#last : undefined;
  }

  /** For a lost primary: the time since the first failed sample or its quarantine, or else since the first call. */
  downtimeMs(): number {
    this.#downSince ??= performance.now();
    return performance.now() - this.#downSince;
  }

  startDowntime(): void {
    this.#downSince ??= performance.now();
  }

  resetDowntime(): void {
    this.#downSince = undefined;
  }

  /** Keeps the previous sample and returns false if the primary does not respond or lacks commits. */
  async sample(primary: NodeId): Promise<boolean> {
    const { monitor, state } = this.#servers;
    const startedAt = performance.now();
    const { record } = this.#lastPrimary;
    try {
      const report = await monitor(primary, queryPrimaryInfo);
      this.resetDowntime();
      if (report === undefined) return true;
      const isVerified = isUnchanged(report, record && { ...record, ...record.lineage });
      if (!isVerified && !(await this.#verify(primary))) return false;
      if (state().primary !== primary) return false;
      this.#save(report);
      return true;
    } catch (error) {
      const failure = classifyFailure(error);
      if (failure === "alive") this.resetDowntime();
      else if (failure !== "unknown") this.#downSince ??= startedAt;
      this.warnOnce(primary, reasonOf(error));
      return failure === "alive";
    }
  }

  /** Records that the last sample of `node` is final, for a pgpool that restarts during the failover. */
  markStopped(node: NodeId): void {
    const report = this.reportOf(node);
    if (report !== undefined) this.#persist(report, true);
  }

  /** Logs each change of `auto_promote`. */
  logSuspension(): void {
    const { config, log } = this.#servers;
    const isSuspended = !config().auto_promote;
    if (isSuspended === this.#wasSuspended) return;
    this.#wasSuspended = isSuspended;
    if (isSuspended) log.write("WARNING", SUSPENDED);
    else log.write("LOG", "automatic failover is resumed");
  }

  /** Warns once for each reason that a promotion would not be possible. */
  warnOnce(node: NodeId, reason: string): void {
    if (reason === this.#lastWarning || this.#servers.signal.aborted) return;
    this.#lastWarning = reason;
    const message = `could not read the replication settings of node ${node}, which a promotion requires`;
    this.#servers.log.write("WARNING", message, { detail: reason });
  }

  #checkWalHang(report: PrimaryReport): void {
    const { log } = this.#servers;
    const before = this.#hungNode;
    const node = this.#walHang.update(report, performance.now()) ? report.node : undefined;
    if (node === before) return;
    this.#hungNode = node;
    if (before !== undefined) this.#reportWalHang(before, false);
    if (before === report.node) log.write("LOG", `resolved: ${walHangMessage(before)}`);
    if (node === undefined) return;
    this.#reportWalHang(node, true);
    log.write("WARNING", walHangMessage(node), { hint: WAL_HANG_HINT });
  }

  #save(report: PrimaryReport): void {
    this.#checkWalHang(report);
    const { config, log } = this.#servers;
    const { node, timeline, syncNames, lsn } = report;
    const before = this.#last;
    const standbys = config().backends.filter((each) => isUsed(each) && each.id !== node);
    const names = standbys.map(({ application_name }) => application_name);
    this.#last = {
      ...withFormerStandbys(report, lsn, before, names),
      serverId: report.serverId,
      synchronousSince: synchronousSince(report, lsn, before),
      lsn,
      isWritingWal: report.isWritingWal,
    };
    this.#persist(this.#last, false);
    this.#lastWarning = "";
    if (!config().auto_promote) return;
    if (before?.node === node && before.timeline === timeline && before.syncNames === syncNames)
      return;
    const syncMode = syncNames === "" ? "asynchronous" : `synchronous with ${syncNames}`;
    const detail = `timeline ${timeline}, ${syncMode}`;
    log.write("LOG", `if node ${node} is lost a standby will be promoted`, { detail });
  }

  #persist(report: PrimaryReport, wasSeenStopped: boolean): void {
    const { node, systemIdentifier, timeline, lsn, serverId } = report;
    const backend = this.#servers.config().backends[node];
    if (backend === undefined) return;
    this.#lastPrimary.updateSample({
      server: serverOf(backend),
      lineage: { systemIdentifier, timeline },
      lsn,
      serverId,
      replication: report,
      wasSeenStopped,
    });
  }
}
