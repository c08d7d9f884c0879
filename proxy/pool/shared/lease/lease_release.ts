/** Carries out `decideRelease` for an idle connection. `LeaseCleanup` runs any queries. */

import type { StateChange } from "../../../isolation/client_state.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { Session } from "../../../session/session.ts";
import type { Lease } from "./lease.ts";
import { LeaseCleanup, type ReleasingClient, reportKeptSettings } from "./lease_cleanup.ts";
import { decideRelease } from "./release_decision.ts";

/** If `isMessageWaiting`, an inspection completes asynchronously and then resumes the session. */
export function release(
  client: ReleasingClient,
  session: Session,
  lease: Lease,
  link: NodeLink,
  isMessageWaiting: boolean,
): void {
  const { server } = lease.status;
  if (server === undefined) return;
  if (link.fatal)
    server.markOutdated(); // the server is closing this connection
  else if (!client.state.isPinned(lease.node) && session.requests.delaysRelease?.()) {
    // Keeping it while a message waits for another server could deadlock.
    if (!isMessageWaiting) return;
  }
  const isPrimary = session.primaryLink === link;
  const change = lease.setup.isPipelined
    ? "none"
    : client.state.takeChange(lease.node, server.state, isPrimary, !isMessageWaiting);
  switch (decideRelease(client.state, lease, link, change)) {
    case "release":
      if (session.released(link)) server.state.requireDeallocate();
      if (server.state.needsDeallocate)
        new LeaseCleanup(client, session, lease, link, server).deallocate();
      else lease.release();
      reportReplayableSettings(client, session, lease, change);
      return;
    case "cancel_setup":
      session.released(link);
      lease.release();
      return;
    case "inspect":
      new LeaseCleanup(client, session, lease, link, server).inspect();
      return;
    case "share_channels": {
      const listener = client.listenerToShare(lease, server);
      if (listener) new LeaseCleanup(client, session, lease, link, server).shareChannels(listener);
      return;
    }
    case "keep":
      // A drain or failover must know that the settings can be replayed.
      if (change === "inferred") session.onInternalQuery(link);
      if (change === "inferred") reportKeptSettings(client, session, lease);
      return;
  }
}

/**
 * The fast path's shortcut for a connection that needs no cleanup. It does not notify the session,
 * which would leave the fast path. Returns false if `release` is needed.
 */
export function tryFastRelease(client: ReleasingClient, lease: Lease): boolean {
  const { node } = lease;
  const server = lease.status.readyServer;
  if (server === undefined || !client.state.isUnchanged(node, server.state)) return false;
  if (client.state.retains(node)) return true;
  if (server.state.needsDeallocate) return false;
  lease.release();
  return true;
}

function reportReplayableSettings(
  client: ReleasingClient,
  { router }: Session,
  { node }: Lease,
  change: StateChange,
): void {
  // The primary may have been inspected while the client still held this connection.
  const hasNewSettings = change === "inferred" || router.session.setOnPrimary === "session";
  if (hasNewSettings && client.nodesInUse.every((id) => id === node)) router.onSettingsReplayable();
}
