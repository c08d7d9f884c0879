/** Signals and console commands in PgBouncer mode, where they have PgBouncer's meaning. */

import { existsSync } from "node:fs";
import { ConfigError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { ConfigMessage } from "../../core/config/conf_file.ts";
import { consoleOrigin } from "../../core/config/pgbouncer_mode.ts";
import { ConsoleError } from "../../core/reports/console/command.ts";
import type { PgbouncerCommands } from "../../pcp/services.ts";
import type { Pauses } from "./pause/pauses.ts";
import { errorDetails, type ServerControl } from "./process/control.ts";
import { onInterrupt } from "./process/interrupt.ts";
import { requestPath } from "./upgrade/requests.ts";

type Deps = {
  readonly control: ServerControl;
  readonly pauses: Pauses;
  readonly pidFile: string;
  /** Returns the messages of the new configuration. @throws ConfigError */
  readonly set: (name: string, value: string) => readonly ConfigMessage[];
  readonly log: Log;
};

export class PgbouncerControl implements PgbouncerCommands {
  readonly #deps: Deps;

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  handleSignals(): void {
    const { control, pidFile } = this.#deps;
    process.on("SIGHUP", () => void control.reload());
    process.on("SIGTERM", () => control.stop(control.stopping ? "fast" : "smart"));
    onInterrupt(() => (control.stopping ? control.stop("fast") : this.stopAfterRelease()));
    process.on("SIGQUIT", () => control.stop("fast"));
    process.on("SIGUSR1", () => this.#onSignal("pause", "received SIGUSR1, pausing"));
    process.on("SIGUSR2", () => {
      // `pgpool upgrade` sends the same signal.
      if (control.stopping || existsSync(requestPath(pidFile))) return;
      this.#onSignal("withdraw_pause", "received SIGUSR2, resuming");
    });
  }

  #onSignal(action: "pause" | "withdraw_pause", message: string): void {
    const { pauses, log } = this.#deps;
    log.write("LOG", message);
    pauses.act(action, undefined).catch((error: Error) => log.write("LOG", error.message));
  }

  stopAfterRelease(): void {
    const { control, pauses, log } = this.#deps;
    log.write("LOG", "waiting for all server connections to be released");
    control.stop("smart");
    pauses.act("release_servers", undefined).then(
      // Logins may still be waiting.
      () => control.stopMode === "smart" && control.stop("fast"),
      (error: Error) => log.write("WARNING", "could not disconnect clients", errorDetails(error)),
    );
  }

  set(name: string, value: string): readonly string[] {
    try {
      const messages = this.#deps.set(name, value);
      this.#deps.log.write("LOG", `parameter "${name}" was changed from the console`);
      return messages
        .filter(({ context }) => context === consoleOrigin(name))
        .map(({ message }) => message);
    } catch (error) {
      throw error instanceof ConfigError
        ? new ConsoleError("SET failed", errorDetails(error))
        : error;
    }
  }
}
