/** Negotiates TLS on a new connection to a server, following libpq's sslmode. */
import { isIP } from "node:net";
import { AuthenticationFailed, BackendUnavailable } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { type Channel, ChannelClosed, HandshakeFailed } from "../transport/channel.ts";
import type { BackendTls } from "../transport/handshake.ts";
import { CertificateRejected, isTlsOptional, postgresqlAlpn } from "../transport/handshake.ts";

type Server = {
  readonly id: NodeId;
  readonly hostname: string;
  readonly port: number;
  readonly isStandalone?: boolean;
};

/**
 * The server is up, but its TLS setup does not match ours. Like a wrong password, this must not cause a
 * failover.
 */
export class BackendTlsFailed extends AuthenticationFailed {
  constructor(server: Server, problem: string, reason: string, hint: string) {
    const { id, hostname, port, isStandalone } = server;
    super(`could not connect to server ${isStandalone ? `${hostname}:${port}` : id}: ${problem}`, {
      detail: `host "${hostname}" port ${port}: ${reason}`,
      hint,
      sqlstate: "08001",
    });
  }
}

const sslRequest = encodeFrontend({ kind: "SSLRequest" });

/** Leaves the channel unencrypted only on a Unix socket, or if the server declines and TLS is optional. */
export async function negotiateTls(
  channel: Channel,
  tls: BackendTls,
  server: Server,
  log?: Log,
): Promise<void> {
  // libpq ignores sslmode on Unix sockets; Pgpool-II sends an SSLRequest there too.
  if (channel.conn.peer.kind === "unix" && (tls.mode !== undefined || tls.isDirect)) return;
  if (tls.isDirect) return await directHandshake(channel, tls, server);
  if (await requestTls(channel, server.id, log)) return await handshake(channel, tls, server);
  if (isTlsOptional(tls)) return;
  throw new BackendTlsFailed(
    server,
    "server does not support TLS",
    `the server declined TLS, but backend_sslmode is ${tls.mode}`,
    "Set ssl = on in the server's postgresql.conf, or change backend_sslmode.",
  );
}

async function requestTls(channel: Channel, node: NodeId, log?: Log): Promise<boolean> {
  channel.conn.send(sslRequest);
  const response = await channel.byte();
  log?.write("DEBUG1", `client->server SSL response: ${String.fromCharCode(response)}`);
  if (response === 0x4e) return false; // 'N'
  if (response !== 0x53) {
    throw new BackendUnavailable("server sent an error response during SSL exchange", {
      detail: `backend ${node} responded with byte ${response}`,
    });
  }
  // Bytes before the handshake are unauthenticated (CVE-2021-23222).
  if (channel.hasUnread) {
    throw new BackendUnavailable("received unencrypted data after SSL response", {
      detail: `from backend ${node}`,
    });
  }
  return true;
}

async function handshake(channel: Channel, tls: BackendTls, server: Server): Promise<void> {
  const hostname = tls.certificateName ?? server.hostname;
  // RFC 6066 forbids IP addresses in SNI.
  const serverName = tls.sendsSni && isIP(hostname) === 0 ? hostname : undefined;
  const verifyName = tls.mode === "verify-full" ? hostname : undefined;
  try {
    await channel.secure(channel.conn.startClientTls({ ...tls, serverName, verifyName }));
  } catch (error) {
    if (!(error instanceof HandshakeFailed && error.cause instanceof CertificateRejected))
      throw error;
    const hint = certificateHint(error.cause.code, tls, server);
    throw new BackendTlsFailed(server, "certificate verification failed", error.message, hint);
  }
}

async function directHandshake(channel: Channel, tls: BackendTls, server: Server): Promise<void> {
  const direct = "with backend_sslnegotiation = direct, which requires PostgreSQL 17 or later";
  try {
    await handshake(channel, tls, server);
  } catch (error) {
    if (!(error instanceof HandshakeFailed)) throw error;
    throw new HandshakeFailed(`${error.message}, ${direct}`);
  }
  if (channel.conn.tls?.alpn === postgresqlAlpn) return;
  throw new HandshakeFailed(`the server did not negotiate the PostgreSQL ALPN protocol, ${direct}`);
}

function certificateHint(
  code: string,
  { mode, certificateName }: BackendTls,
  server: Server,
): string {
  const host = server.isStandalone ? "the entry's host" : `backend_hostname${server.id}`;
  if (code === "ERR_TLS_CERT_ALTNAME_INVALID")
    return `Set ${certificateName ? "backend_sslhostname" : host} to a name in the server's certificate, or reissue the certificate.`;
  if (code === "CERT_REVOKED") return "Replace the server's certificate.";
  if (code === "CERT_HAS_EXPIRED" || code === "CERT_NOT_YET_VALID")
    return "Renew the server's or the CA's certificate, or correct the system clock.";
  if (code.includes("CRL")) return "Put a current CRL of each CA in the chain into backend_sslcrl.";
  const parameter = mode === undefined ? "ssl_ca_cert" : "backend_sslrootcert";
  return `Set ${parameter} to the certificate of the CA that signed the server's certificate.`;
}

/** The error to report if a login failed because the server rejected the handshake. */
export function handshakeRejection(
  error: unknown,
  channel: Channel,
  tls: BackendTls,
  server: Server,
): BackendTlsFailed | undefined {
  if (!(error instanceof ChannelClosed) || channel.hasResponded) return undefined;
  // TLS 1.3 rejects a client certificate after the handshake, and a TCP reset may overtake the alert.
  const mayBeCertificate = tls.cert !== undefined && channel.conn.tls !== undefined;
  if (!mayBeCertificate && !/alert/i.test(error.message)) return undefined;
  const hint =
    tls.cert === undefined
      ? "See the server log. If the server requires a client certificate, set backend_sslcert."
      : "See the server log. backend_sslcert must be valid and signed by a CA in the server's ssl_ca_file.";
  return new BackendTlsFailed(server, "server rejected the TLS handshake", error.message, hint);
}
