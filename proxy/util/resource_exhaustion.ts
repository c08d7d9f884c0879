/** Local resource exhaustion. The client gets an error, and no server is detached. */
import { closeSync, openSync } from "node:fs";
import { BackendUnavailable } from "../../core/base/errors.ts";
import { resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";

/** `exhaustion` is the result of `resourceErrorOf`. */
export const resourceExhausted = (exhaustion: string): BackendUnavailable =>
  new BackendUnavailable("pgpool cannot open another connection now", {
    detail: exhaustion,
    hint: "Retry later, or raise the resource limits on the pgpool host.",
    sqlstate: "53000",
  });

/**
 * Throws when no file descriptor is left. One must stay free, so that the next client can get an error
 * message.
 */
export function requireFreeDescriptor(open = () => openSync("/dev/null", "r")): void {
  try {
    closeSync(open());
  } catch (error) {
    const exhaustion = resourceErrorOf(error);
    if (exhaustion !== undefined) throw resourceExhausted(exhaustion);
  }
}
