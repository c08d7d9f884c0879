/** Pauses clients during an online recovery run by any pgpool in the watchdog cluster. */

import { randomInt } from "node:crypto";
import type { Log } from "../../../core/base/ports.ts";
import type { Quiesced } from "../../../core/cluster/control.ts";
import { RecoveryFailed } from "../../../core/cluster/recovery.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import type { ClusterService } from "../../../watchdog/host/host_side.ts";
import { NO_SECRETS } from "../../../watchdog/protocol/bodies.ts";
import type { LeadersStatus } from "./leaders_status.ts";

type Host = {
  readonly leaders: LeadersStatus;
  config(): Config;
  log(): Log;
  service(): ClusterService;
  /** Undefined before the server has started. */
  clients(): ClientService | undefined;
  isStopped(): boolean;
};

const NOT_TOLD = "node recovery failed, failed to send start recovery packet";

export class ClusterRecovery {
  readonly #host: Host;
  /** Set while clients wait for the online recovery of another pgpool. */
  #held: { readonly quiet: Promise<Quiesced>; readonly over: AbortController } | undefined;

  constructor(host: Host) {
    this.#host = host;
  }

  /**
   * Pauses clients on all pgpools until `release`. `empty` is true if all sessions have closed.
   * Rejects if another pgpool could not be notified or its clients did not disconnect.
   */
  async quiesce(timeoutMs: number): Promise<Quiesced> {
    const clients = this.#host.clients();
    if (clients === undefined) throw new RecoveryFailed(NOT_TOLD);
    const over = new AbortController();
    const own = clients.quiesce(timeoutMs, over.signal);
    const others = await this.#announce("START_RECOVERY");
    if (!others) over.abort();
    const quiet = await own;
    const release = () => {
      void this.#announce("END_RECOVERY");
      void this.#letIn(quiet);
    };
    if (others) return { empty: quiet.empty, doubt: () => this.#doubt(), release };
    release();
    throw new RecoveryFailed(NOT_TOLD);
  }

  async #doubt(): Promise<string | undefined> {
    if (await this.#announce("CONFIRM_RECOVERY")) return undefined;
    const name = this.#host.service().view.recoveryDoubt ?? "another pgpool";
    return `clients of "${name}" may have written what the recovered backend does not have`;
  }

  async #announce(name: "START_RECOVERY" | "CONFIRM_RECOVERY" | "END_RECOVERY"): Promise<boolean> {
    const flags = name === "START_RECOVERY" ? randomInt(1, 2 ** 31) : 0;
    const call = { ...NO_SECRETS, name, flags, nodes: [] };
    return (await this.#host.service().ask({ kind: "recovery", call })).kind === "ok";
  }

  enter(): void {
    const clients = this.#host.clients();
    if (clients === undefined || this.#held !== undefined) return;
    const over = new AbortController();
    const { recovery_timeout: seconds } = this.#host.config();
    this.#held = { quiet: clients.quiesce(seconds * 1000, over.signal), over };
  }

  async leave(): Promise<void> {
    const recovery = this.#held;
    if (recovery === undefined) return;
    this.#held = undefined;
    recovery.over.abort();
    await this.#letIn(await recovery.quiet);
  }

  /** Syncs the backend status first, since clients must write to the recovered node too. */
  async #letIn(quiet: Quiesced): Promise<void> {
    const { recovery_timeout: seconds } = this.#host.config();
    const isLearned = await this.#host.leaders.learn(seconds * 1000);
    if (this.#host.isStopped()) return; // pgpool is shutting down
    if (!isLearned) {
      this.#host.log().write("WARNING", "no leader has said which backends are attached", {
        detail: `clients waited for that for recovery_timeout (${seconds} seconds), and are let in`,
      });
    }
    quiet.release();
  }
}
