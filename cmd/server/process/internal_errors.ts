/** Logs uncaught exceptions, since a crash would disconnect every client. */
import type { Log } from "../../../core/base/ports.ts";

export function logUncaughtErrors(log: Log): void {
  const report = (error: unknown) => {
    const stack = error instanceof Error ? (error.stack ?? error.message) : String(error);
    log.write("ERROR", "internal error", { detail: stack });
  };
  process.on("uncaughtException", report);
  process.on("unhandledRejection", report);
}
