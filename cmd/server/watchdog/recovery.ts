/** Pauses clients during an online recovery run by any pgpool in the watchdog cluster. */

import { randomInt } from "node:crypto";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import { RecoveryFailed } from "../../../core/failover/recovery/recovery.ts";
import type { Quiesced } from "../../../core/failover/transitions/control.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import type { ClusterService } from "../../../watchdog/host/host_side.ts";
import { NO_SECRETS } from "../../../watchdog/protocol/bodies.ts";
import type { LeaderSync } from "./leader_sync.ts";

type RecoveryDeps = {
  readonly leaderSync: LeaderSync;
  config(): Config;
  log(): Log;
  service(): ClusterService;
  /** Undefined before the server has started. */
  clients(): ClientService | undefined;
  isStopped(): boolean;
};

const START_FAILED = "node recovery failed, failed to send start recovery packet";

export class ClusterRecovery {
  readonly #deps: RecoveryDeps;
  /** Set while clients wait for the online recovery of another pgpool. */
  #paused:
    | { readonly quiesced: Promise<Quiesced>; readonly controller: AbortController }
    | undefined;

  constructor(deps: RecoveryDeps) {
    this.#deps = deps;
  }

  /**
   * Pauses clients on all pgpools until `release`. `empty` is true if all sessions have closed.
   * Rejects if another pgpool could not be notified or its clients did not disconnect.
   */
  async quiesce(timeoutMs: number): Promise<Quiesced> {
    const clients = this.#deps.clients();
    if (clients === undefined) throw new RecoveryFailed(START_FAILED);
    const controller = new AbortController();
    const local = clients.quiesce(timeoutMs, controller.signal);
    const othersReady = await this.#announce("START_RECOVERY");
    if (!othersReady) controller.abort();
    const quiesced = await local;
    const release = () => {
      void this.#announce("END_RECOVERY");
      void this.#resumeClients(quiesced);
    };
    if (othersReady) return { empty: quiesced.empty, verify: () => this.#confirm(), release };
    release();
    throw new RecoveryFailed(START_FAILED);
  }

  async #confirm(): Promise<string | undefined> {
    if (await this.#announce("CONFIRM_RECOVERY")) return undefined;
    const name = this.#deps.service().view.unquiescedNode ?? "another pgpool";
    return `the recovered backend may be missing writes made through "${name}"`;
  }

  async #announce(name: "START_RECOVERY" | "CONFIRM_RECOVERY" | "END_RECOVERY"): Promise<boolean> {
    const flags = name === "START_RECOVERY" ? randomInt(1, 2 ** 31) : 0;
    const call = { ...NO_SECRETS, name, flags, nodes: [] };
    return (await this.#deps.service().request({ kind: "recovery", call })).kind === "ok";
  }

  enter(): void {
    const clients = this.#deps.clients();
    if (clients === undefined || this.#paused !== undefined) return;
    const controller = new AbortController();
    const { recovery_timeout: seconds } = this.#deps.config();
    this.#paused = { quiesced: clients.quiesce(seconds * 1000, controller.signal), controller };
  }

  async leave(): Promise<void> {
    const recovery = this.#paused;
    if (recovery === undefined) return;
    this.#paused = undefined;
    recovery.controller.abort();
    await this.#resumeClients(await recovery.quiesced);
  }

  /** Syncs the backend status first, since clients must write to the recovered node too. */
  async #resumeClients(quiesced: Quiesced): Promise<void> {
    const { recovery_timeout: seconds } = this.#deps.config();
    const isSynced = await this.#deps.leaderSync.syncWithRetry(seconds * 1000);
    if (this.#deps.isStopped()) return; // pgpool is shutting down
    if (!isSynced) {
      this.#deps.log().write("WARNING", "no leader has reported the backend status", {
        detail: `accepting clients after recovery_timeout (${seconds} seconds)`,
      });
    }
    quiesced.release();
  }
}
