/** Executes this pgpool's part of a command with ON PEERS. */

import type { Log } from "../../../core/base/ports.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  ConsoleError,
  describeDatabase,
  requireListed,
} from "../../../core/reports/console/command.ts";
import type { PeerStep, ReloadTarget } from "../../../core/wire/peer_commands.ts";
import type { Pause, Pauses } from "./pauses.ts";

export type StepDeps = {
  readonly config: () => Config;
  readonly pauses: Pauses;
  readonly reload: () => Promise<void>;
  /** Changes nothing. Rejects if the reload would be refused. */
  readonly previewReload: () => Promise<ReloadTarget | undefined>;
  /** Throws in the old process of an upgrade. */
  readonly requireNewest: () => void;
  readonly log: Log;
};

/** Short requests reveal a lost peer, and stay within authentication_timeout. */
const AWAIT_MS = 500;

export class PeerSteps {
  readonly #deps: StepDeps;
  /** By the ID that the sender chose. */
  readonly #pauses = new Map<string, Pause>();

  constructor(deps: StepDeps) {
    this.#deps = deps;
  }

  /** For the `check` of a reload. */
  previewReload(): Promise<ReloadTarget | undefined> {
    return this.#deps.previewReload();
  }

  /** Resolves to false if the pause of an `await` is still pending. */
  async execute(step: PeerStep, from: string): Promise<boolean> {
    const { config, pauses, reload, requireNewest, log } = this.#deps;
    if (step.kind === "await") return await this.#await(step.id);
    if (step.kind === "withdraw") {
      const pause = this.#pauses.get(step.id);
      if (pause !== undefined) pauses.withdraw(pause);
      return true;
    }
    requireNewest();
    if (step.kind === "check") {
      // New addresses would strand the writes that followed the deadline.
      const expiry = step.command === "reload" ? pauses.expiryOf(undefined) : undefined;
      if (expiry === undefined) return true;
      const detail = `${expiry.detail} Run PAUSE or RESUME before RELOAD.`;
      throw new ConsoleError(expiry.message, { detail });
    }
    const subject = step.kind === "reload" ? "" : ` of ${describeDatabase(step.database)}`;
    log.write("LOG", `${step.kind.toUpperCase()}${subject}, requested by ${from}`);
    if (step.kind === "reload") await reload();
    else if (step.kind === "resume") await pauses.act("resume", step.database);
    else {
      requireListed(config(), step.database);
      for (const [id, { end }] of this.#pauses) if (end !== undefined) this.#pauses.delete(id);
      this.#pauses.set(step.id, pauses.begin(step.database, step.durationMs));
    }
    return true;
  }

  async #await(id: string): Promise<boolean> {
    const pause = this.#pauses.get(id);
    if (pause === undefined) throw new ConsoleError("the pause has ended");
    await withTimeoutOr(pause.completion.promise, AWAIT_MS, undefined);
    if (pause.end !== undefined) throw await pause.end;
    return pause.isComplete;
  }
}
