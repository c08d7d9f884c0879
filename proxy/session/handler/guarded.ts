/** Exception handling for sessions. */
import { errorResponse } from "../../../core/wire/backend.ts";
import type { SessionPorts } from "./ports.ts";

export const internalError = errorResponse({
  severity: "FATAL",
  code: "XX000",
  message: "internal error",
  hint: "see pgpool log for details",
});

/**
 * Runs `work` for the session with these ports. The caller may be another session, so exceptions
 * are rethrown in a task of the owning session.
 */
export function runIsolated(ports: Pick<SessionPorts, "soon">, work: () => void): void {
  try {
    work();
  } catch (error) {
    ports.soon(() => {
      throw error;
    });
  }
}
