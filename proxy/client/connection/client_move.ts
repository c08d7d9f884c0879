/** Decides whether and when a client can follow its pool to another server or database. */

import { ShuttingDown } from "../../../core/base/errors.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import type { Client } from "./client.ts";
import { isUnfinished } from "./paused_messages.ts";

/**
 * `busy`: a transaction, statement or internal query is running. `mid_request`: nothing is running,
 * but the client has not sent the Sync after a Bind or an error.
 */
export function moveReadiness({ session, leases }: Client): "ready" | "busy" | "mid_request" {
  // The old server may be down, so a statement that awaits a connection moves with its client.
  const awaitsConnection = session.busy && (leases?.isWaiting === true || session.primaryLink.lost);
  if (isUnfinished(session, awaitsConnection) || leases?.hasInternalWork) return "busy";

  const isMidRequest =
    session.requests.isMidRequest ||
    leases?.nodesInUse.some((id) => leases.state.awaitsInspection(id));
  if (!session.busy) return isMidRequest ? "mid_request" : "ready";

  return awaitsConnection && !isMidRequest ? "ready" : "busy";
}

/** Why the client cannot continue in this pool; undefined if it can. */
export function moveBlocker({ leases, request }: Client, to: PoolSettings): string | undefined {
  if (to.user !== request.user) return "The pool now connects as another user.";
  if (leases === undefined) return "The session has dedicated server connections.";
  if ((leases.mode === "session") !== (to.mode === "session")) return "The pool mode has changed.";
  if (to.target === "standby" || request.standby !== undefined)
    return "A standby is chosen only at login.";
  if (to.connectQuery !== request.pool.connectQuery)
    return "The session has the settings of the previous connect_query.";
  if (leases.listener?.isShared) return "The session has run LISTEN.";
  return leases.state.pinReason && `The session is pinned: ${leases.state.pinReason}.`;
}

export const poolChanged = ({ request }: Client, detail: string) =>
  new ShuttingDown(
    `terminating connection because database "${request.pool.name}" was reconfigured`,
    { detail, hint: "Connect again." },
  );
