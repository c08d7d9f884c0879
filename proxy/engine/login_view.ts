/** Describes a client's connection for SHOW. */
import type { LoginView } from "../../core/reports/view/view.ts";
import type { ClientStartup } from "../auth/startup.ts";
import type { Conn, PeerAddress } from "../transport/conn.ts";

export const hostOf = (peer: PeerAddress | undefined): string =>
  peer?.kind === "tcp" ? peer.host : peer === undefined ? "" : "[local]";

export const portOf = (peer: PeerAddress | undefined): string =>
  peer?.kind === "tcp" ? String(peer.port) : "";

export function replicationOf(startup: ClientStartup | undefined): LoginView["replication"] {
  if (startup?.replication !== true) return undefined;
  return startup.physicalReplication ? "physical" : "logical";
}

export const loginViewOf = (
  conn: Conn,
  startup: ClientStartup,
  connectedAt: number,
): LoginView => ({
  applicationName: startup.applicationName,
  host: hostOf(conn.peer),
  port: portOf(conn.peer),
  local: conn.local,
  tls: conn.tls?.version ?? "",
  connectedAt,
  replication: replicationOf(startup),
});
