/** Logs each lasting fault once when it appears, and once when it has ended. */
import type { Log } from "../../../core/base/ports.ts";
import type { ReplicationFault } from "../../../core/failover/replication/fault.ts";

export class FaultLog {
  readonly #log: Log;
  #known = new Map<string, { readonly since: number; isLogged: boolean }>();

  constructor(log: Log) {
    this.#log = log;
  }

  /** `faults` are all that exist now. */
  update(faults: readonly ReplicationFault[], now: number): void {
    const before = this.#known;
    this.#known = new Map();
    for (const { message, afterMs, ...fields } of faults) {
      const entry = before.get(message) ?? { since: now, isLogged: false };
      before.delete(message);
      this.#known.set(message, entry);
      if (entry.isLogged || now - entry.since < afterMs) continue;
      entry.isLogged = true;
      this.#log.write("WARNING", message, fields);
    }
    for (const [message, { isLogged }] of before)
      if (isLogged) this.#log.write("LOG", `resolved: ${message}`);
  }
}
