/** Decides what a client experiences when it cannot acquire a connection to a server. */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { PgpoolError } from "../../../../core/base/errors.ts";
import { resourceErrorOf } from "../../../../core/failover/servers/resource_errors.ts";
import { CatalogsUnreadable } from "../../../catalog/catalog_errors.ts";
import { reasonOf } from "../../../server/connection.ts";
import { isDenied, sessionDenied, settingsDenied } from "../../../server/login_refused.ts";
import type { Session } from "../../../session/session.ts";
import { AcquireTimeout } from "../queue/acquire_errors.ts";
import type { Lease } from "./lease.ts";
import type { LeaseHost } from "./lease_client.ts";

export function onAcquireFailed(host: LeaseHost, lease: Lease, error: Error): void {
  const { session } = host;
  const isLogin = lease.pool.openFailures.refusal?.error === error;
  // A lagging standby may also reject a setting, such as a new role.
  const link = isLogin || isDenied(error) ? session.currentLinks()[lease.node] : undefined;
  // A server that is starting or stopping counts as one that is down.
  const isReachable =
    error instanceof AcquireTimeout || error instanceof CatalogsUnreadable || isDenied(error);
  if (link !== undefined && link !== session.primaryLink) session.nodeLost(link, reasonOf(error));
  else if (isLogin && isDenied(error)) host.failed(sessionDenied(error));
  else if (isReachable && error instanceof BackendRefused) host.failed(settingsDenied(error));
  else if (isReachable || resourceErrorOf(error) !== undefined) host.failed(error as PgpoolError);
  else {
    lease.close(error);
    host.activeSession?.nodesChanged(); // reroute the statement, or wait for another server
  }
}

/**
 * For a client that holds a connection to the primary. The holders of all standby connections may be
 * waiting for that connection or for its locks, which no server can detect.
 */
export function leaveExhaustedStandby(session: Session, awaited: Lease): void {
  const link = session.currentLinks()[awaited.node];
  if (link === undefined || link === session.primaryLink) return;
  awaited.borrower.cancelWait({ isRerouted: true });
  session.nodeLost(
    link,
    "its pool is exhausted, and other sessions may be waiting for this session",
  );
}
