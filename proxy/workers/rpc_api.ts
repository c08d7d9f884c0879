/** RPC interfaces between the main process and workers. */

import type { LoginOrigin } from "../../core/auth/failed_logins.ts";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import type { LogSeverity } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { WorkerShare } from "../../core/config/workers.ts";
import type { NodeHealth } from "../../core/failover/health/health.ts";
import type { DatabaseAction } from "../../core/reports/console/command.ts";
import type { StatementBlock } from "../../core/reports/console/statement_blocks.ts";
import type { ActivityCounters } from "../../core/reports/view/activity.ts";
import type { WorkerReport } from "../../core/reports/view/merged_view.ts";
import type { StatementView } from "../../core/reports/view/view.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { CommandMessage } from "../../core/wire/peer_commands.ts";
import type { Operator } from "../client/console.ts";
import type { ClientDirectory } from "../client/signals/other_engines.ts";
import type { Loan, ShareUsage } from "../pool/shared/limit_shares.ts";
import type { SlotRecord } from "../pool/slots/slots.ts";
import type { CancelKey } from "../server/cancel_keys.ts";
import type { EngineControl } from "../server/engine_control.ts";
import type { DdlDatabases } from "./ddl_notifier.ts";
import type { LoadedFiles } from "./loaded_files.ts";
import type { ReportDetail } from "./report.ts";

/** The data that a worker needs before it serves clients. */
export type WorkerSetup = {
  readonly part: WorkerShare;
  readonly config: Config;
  readonly files: LoadedFiles;
  readonly state: ClusterState;
  readonly blocks: readonly StatementBlock[];
  readonly slots: readonly SlotRecord[];
  /** max_client_conn slots borrowed from other workers; negative if lent to them. */
  readonly borrowedClientSlots: number;
  /** Wall clock minus the main engine's clock. */
  readonly clockOffsetMs: number;
  /** The first id for clients without a slot. */
  readonly firstNumber: number;
  /** The same in all workers, so that unknown users look the same in each of them. */
  readonly processSecret: Uint8Array;
  /** The key that the main process has read. Its file may have changed since. */
  readonly poolKey: PoolKey | undefined;
  /** pool_passwd entries from a connection URL. */
  readonly builtInPasswords?: string | undefined;
};

export type WorkerLoad = {
  readonly clients: number;
  readonly busy: number;
  readonly freeSlots: number;
  /** The number of clients that wait for a slot. */
  readonly waiting: number;
  /** When the first of them began to wait; infinite when none waits. */
  readonly waitingSince: number;
  /** The number of clients that it has received since its start. */
  readonly received: number;
};

/** A drain or quiesce, ended by calling `release` with this id. */
export type DrainHandle = { readonly id: number; readonly empty: boolean };

export interface WorkerApi extends ClientDirectory {
  begin(setup: WorkerSetup): Promise<WorkerLoad>;
  /** Liveness ping. */
  ping(): void;
  /** False when the client is not here. */
  cancel(key: CancelKey): Promise<boolean>;
  publish(state: ClusterState): void;
  reconfigure(
    config: Config,
    files: LoadedFiles,
    builtInPasswords: string | undefined,
    moved: ClusterState | undefined,
  ): void;
  drain(nodes: readonly NodeId[], timeoutMs: number): Promise<DrainHandle>;
  quiesce(timeoutMs: number, signal: AbortSignal): Promise<DrainHandle>;
  release(id: number): void;
  act(action: DatabaseAction, database: string | undefined, signal: AbortSignal): Promise<void>;
  pauseBlockers(database: string | undefined): readonly string[];
  killClient(id: number): boolean;
  report(detail: ReportDetail): WorkerReport;
  activity(): ActivityCounters;
  statements(): readonly StatementView[];
  resetStatements(): void;
  setBlocks(blocks: readonly StatementBlock[]): void;
  giveSlots(count: number): readonly SlotRecord[];
  /** Resolves with a free slot once this worker's earlier waiters are served. */
  giveNextFreeSlot(): Promise<SlotRecord>;
  takeSlots(slots: readonly SlotRecord[]): void;
  areAllSlotsLongLived(): boolean;
  /** False if it has no spare max_client_conn slot. */
  lendClientSlot(): boolean;
  /** See `LimitShares.exchange`. */
  exchangeShares(loans: readonly Loan[]): readonly (ShareUsage | undefined)[];
  invalidatePools(effects: PoolEffects): void;
  onDdl(databases: DdlDatabases): void;
  loginEnded(origin: LoginOrigin, succeeded: boolean): void;
  startCold(): void;
  rejectWaiting(): void;
  terminateAll(): void;
  untilEmpty(): Promise<void>;
}

export interface MainApi extends Omit<EngineControl, "healthOf">, ClientDirectory {
  loadChanged(load: WorkerLoad): void;
  /** Sent once a second while counters change. */
  reportCounters(counts: WorkerReport): void;
  log(lines: string, severity: LogSeverity): void;
  cancel(key: CancelKey): Promise<boolean>;
  /** Resolves to the messages for the operator, also after an error. */
  console(
    text: string,
    operator: Omit<Operator, "signal">,
    signal: AbortSignal,
  ): Promise<Uint8Array>;
  peerCommand(message: CommandMessage): Promise<Uint8Array>;
  invalidatePools(effects: PoolEffects): void;
  onDdl(databases: DdlDatabases): void;
  loginEnded(origin: LoginOrigin, succeeded: boolean): void;
  findSlot(): Promise<boolean>;
  borrowClientSlot(): Promise<boolean>;
  /** Its clients wait at these connection limits. */
  requestShares(keys: readonly string[]): void;
  areAllSlotsLongLived(): Promise<boolean>;
}

/** A blocking request for all workers' reports. `report` is the requester's. */
export type ReportRequest = {
  readonly report: WorkerReport;
  readonly detail: ReportDetail;
  readonly user: string;
  /** Sent to get the statements of all workers. `detail` must then be `full`. */
  readonly statements?: readonly StatementView[] | undefined;
};
export type AllReports = {
  readonly reports: readonly WorkerReport[];
  /** By node id. */
  readonly health: readonly NodeHealth[];
  /** Empty unless requested. */
  readonly statements: readonly StatementView[];
  readonly readsAllStats: boolean;
};

/** A worker's file descriptors in addition to stdio. */
export const descriptors = { calls: 3, clients: 4, requests: 5 } as const;
