/** What follows from an exception in a session. */
import { errorResponse } from "../../../core/wire/backend.ts";
import type { SessionPorts } from "./ports.ts";

export const internalError = errorResponse({
  severity: "FATAL",
  code: "XX000",
  message: "internal error",
  hint: "see pgpool log for details",
});

/**
 * Runs `work` of the session with these ports. The caller may be another session. So an exception is thrown
 * again in a task of the session that it belongs to.
 */
export function runInOwnGuard(ports: Pick<SessionPorts, "soon">, work: () => void): void {
  try {
    work();
  } catch (error) {
    ports.soon(() => {
      throw error;
    });
  }
}
