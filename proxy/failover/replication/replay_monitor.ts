/** Reports paused WAL replay in the log and the cluster state. It needs no privileges. */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  HOT_STANDBY_LIMITS,
  pauseMessage,
  type ReplayState,
  replayPause,
} from "../../../core/failover/replication/paused_replay.ts";
import { hasRecoveryTargetSql } from "../../../core/failover/servers/timeline.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import type { Controller } from "../controller.ts";
import { FaultLog } from "./fault_log.ts";

type Probe = { readonly node: NodeId; readonly replayState?: ReplayState | undefined };

export class ReplayMonitor {
  readonly #controller: Controller;
  readonly #faults: FaultLog;
  /** Explains a pause while the primary is down. */
  #lastPrimary: ReplayState | undefined;

  constructor(controller: Controller, log: Log) {
    this.#controller = controller;
    this.#faults = new FaultLog(log);
  }

  update(probes: readonly Probe[], primary: Probe | undefined): void {
    this.#lastPrimary = primary?.replayState ?? this.#lastPrimary;
    const faults = this.#controller.state.nodes.flatMap(({ id }) => {
      const probe = probes.find(({ node }) => node === id);
      const pause = replayPause(probe?.replayState, this.#lastPrimary);
      this.#controller.report(id, { replayPause: pause?.cause });
      if (pause === undefined) return [];
      const detail = "Its data is stale, and a failover to it would be slow or impossible.";
      return { message: pauseMessage(id, pause), detail, hint: pause.hint, afterMs: 0 };
    });
    this.#faults.update(faults, performance.now());
  }
}

const replayStateSql = (major: number) => `SELECT
  CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_is_wal_replay_paused() END,
  ${major < 12 ? "false" : hasRecoveryTargetSql},
  ${HOT_STANDBY_LIMITS.map((name) => `pg_catalog.current_setting('${name}')`)}`;

/** Undefined if the server refuses the query, as some managed services do. */
export async function queryReplayState(
  backend: Backend,
  query = queryRows,
): Promise<ReplayState | undefined> {
  try {
    const [[isPaused, hasTarget, ...values] = []] = await query(
      backend,
      replayStateSql(backend.major),
    );
    const names = backend.major < 14 ? [] : HOT_STANDBY_LIMITS;
    const limits = new Map(names.map((name, at) => [name, Number(values[at])]));
    return { isPaused: isPaused === "t", hasTarget: hasTarget === "t", limits };
  } catch (error) {
    if (error instanceof BackendRefused) return undefined;
    throw error;
  }
}
