/** Rules for TLS that all transports follow. */
import { constants } from "node:crypto";
import type { ServerTls } from "./conn.ts";

/** The ALPN name PostgreSQL registered (protocol chapter, "SSL Session Encryption"). */
export const postgresqlAlpn = "postgresql";

/**
 * The options of the TLS library for a server. As in PostgreSQL no session can be resumed. A client would see no
 * certificate then, which it needs for channel binding, and its own one would not be verified again.
 */
export const secureOptionsOf = ({ honorCipherOrder }: ServerTls): number =>
  constants.SSL_OP_NO_TICKET |
  (honorCipherOrder === true ? constants.SSL_OP_CIPHER_SERVER_PREFERENCE : 0);

/**
 * The error for a failed handshake, which is the same for all runtimes. The original error is its cause.
 */
export function tlsFailure(cause: Error | null): Error {
  const reason = cause?.message || "the peer closed the connection or does not speak TLS";
  return new Error(`TLS handshake failed: ${reason}`, { cause: cause ?? undefined });
}

/** The server's certificate failed verification. */
export class CertificateRejected extends Error {
  override name = "CertificateRejected";
  /** Such as CERT_HAS_EXPIRED. */
  readonly code: string;

  constructor(cause: Error) {
    super(tlsFailure(cause).message, { cause });
    // node:tls reports only the code, as the message.
    this.code = "code" in cause ? String(cause.code) : cause.message;
  }
}

/**
 * As in PostgreSQL ALPN is required without an SSLRequest, since only it shows that the client uses this
 * protocol.
 */
export function alpnMissing(): Error {
  return tlsFailure(
    new Error("direct TLS connection request without ALPN protocol negotiation extension"),
  );
}

/** Unencrypted bytes from before the handshake must not be taken for encrypted ones (CVE-2021-23214). */
export function plainBytesBeforeTls(): Error {
  return tlsFailure(new Error("received unencrypted data before the handshake"));
}
