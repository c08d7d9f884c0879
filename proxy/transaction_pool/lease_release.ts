/**
 * Releases an idle connection to its pool. If it may have session state, it is inspected first,
 * then cleaned or pinned.
 */

import type { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { reasonOf } from "../backend/connection.ts";
import type { NodeLink } from "../session/protocol/due_response.ts";
import type { Session } from "../session/session.ts";
import type { ClientRemains } from "./client_remains.ts";
import type { Lease } from "./lease.ts";
import { SessionStateLost, UNREADABLE } from "./remains.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { SessionSettings } from "./session_settings.ts";

export interface ReleasingClient {
  readonly host: {
    readonly log: Log;
    readonly activeSession: Session | undefined;
    terminate(error: PgpoolError): void;
  };
  readonly settings: SessionSettings;
  readonly remains: ClientRemains | undefined;
  readonly nodesInUse: readonly NodeId[];
  ownRemains(): ClientRemains;
  keeps(node: NodeId): boolean;
  tellDifferences(session: Session, server: ServerConnection): void;
}

type Held = {
  readonly client: ReleasingClient;
  readonly session: Session;
  readonly lease: Lease;
  readonly link: NodeLink;
  readonly server: ServerConnection;
};

export function release(
  client: ReleasingClient,
  session: Session,
  lease: Lease,
  link: NodeLink,
): void {
  const { node, server } = lease;
  if (server === undefined) return;
  if (link.fatal) server.isOutdated = true; // the server is closing this connection
  if (lease.awaitsFirstAnswer) {
    session.released(link);
    lease.giveBack();
  } else if (
    client.remains?.cameToRest(node) === true ||
    (server.mayHaveOthers && !client.keeps(node))
  ) {
    session.follow(clean({ client, session, lease, link, server }, true));
  } else if (!client.keeps(node)) {
    if (session.released(link) !== false) server.hasNames = true;
    if (server.hasNames) session.follow(clean({ client, session, lease, link, server }, false));
    else lease.giveBack();
  }
}

async function clean(held: Held, mustExamine: boolean): Promise<void> {
  const { client, session, lease, link, server } = held;
  const { node } = lease;
  lease.ownWork = "examining";
  const unasked: Uint8Array[] = [];
  server.backend.unasked = unasked;
  if (mustExamine) session.queried(link);
  let isKept = false;
  try {
    if (mustExamine) {
      const remains = client.ownRemains();
      const isPrimary = client.host.activeSession?.primaryLink.id === node;
      const wasKept = client.keeps(node);
      await remains.examine(node, server, isPrimary);
      if (!wasKept && client.keeps(node)) session.router.noteObjectsFound();
      // Buffered messages may refer to a statement that only this connection has.
      if (lease.hasUnsent) remains.mustExamine(node);
      // The client may have reset startup parameters in a way that its SQL does not show.
      if (isPrimary && client.keeps(node)) await server.become(client.settings);
    }
    isKept = client.keeps(node) || client.remains?.isToExamine(node) === true;
    if (!isKept) {
      if (session.released(link) !== false) server.hasNames = true;
      if (client.remains?.takeResetAll(node) === true) await server.resetSettings();
      await server.forgetNames();
    }
  } catch (error) {
    // The connection's state is unknown, so it must not be reused.
    const message = `could not clean a connection to DB node ${node}`;
    const isExpected = client.remains?.bond === UNREADABLE;
    client.host.log.write(isExpected ? "DEBUG1" : "LOG", message, { detail: reasonOf(error) });
    server.isOutdated = true;
    isKept = client.keeps(node);
    if (isKept) session.router.noteSettingsStay();
    else session.released(link);
  }
  lease.ownWork = "none";
  server.backend.unasked = undefined;
  // The server may be ending the connection, or be in the middle of a message.
  if (!isKept && unasked.length > 0) server.isOutdated = true;
  if (lease.closed) {
    // Either the client disconnected and its session state must not leak, or the node was detached
    // and that state is lost.
    if (isKept) server.isOutdated = true;
    if (client.keeps(node)) client.host.terminate(new SessionStateLost(node));
    lease.giveBack();
    return;
  }
  if (isKept) {
    if (session.primaryLink === link) client.tellDifferences(session, server);
    lease.resumeServer(unasked);
  } else {
    lease.giveBack();
    if (mustExamine && client.nodesInUse.length === 0) session.router.noteSettingsFollow();
  }
  client.host.activeSession?.nodesChanged();
}
