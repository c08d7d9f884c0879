/** TLS by Bun: the options for its sockets, the check of a server's certificate, and what a connection tells. */
import { checkServerIdentity, type PeerCertificate } from "node:tls";
import type { Socket, TLSOptions } from "bun";
import { serverEndPoint, subjectCommonName } from "./certificate.ts";
import type { ClientTls, ServerTls, TlsInfo } from "./conn.ts";
import { subjectDistinguishedName } from "./distinguished_name.ts";
import { CertificateRejected, postgresqlAlpn, secureOptionsOf, tlsFailure } from "./handshake.ts";

type TlsSocket = Pick<
  Socket<unknown>,
  "getPeerCertificate" | "getTLSVersion" | "getCipher" | "alpnProtocol"
>;

/** What `tlsInfo` tells of the certificates. */
export type Shown = {
  readonly withPeerName: boolean;
  /** The hash of this side's certificate. A client uses that of the peer. */
  readonly endPoint: Uint8Array | undefined | "the peer's";
};

/**
 * Checks the server's certificate. Bun compares the name with that in SNI, but whether the name matters is
 * decided here.
 */
export function judgeServer(
  options: ClientTls,
  socket: TlsSocket,
  completed: boolean,
  complaint: Error | null,
): Error | undefined {
  const code = complaintCode(complaint);
  // A broken handshake is told as a system error (EPROTO, ECONNRESET); OpenSSL's words for what it
  // dislikes in a certificate (CERT_HAS_EXPIRED) mean that the handshake itself is complete.
  const secured = complaint === null ? completed : !/^E[A-Z0-9]*$/.test(code);
  if (!secured) return tlsFailure(complaint);
  if (options.ca === undefined && options.verifyName === undefined) return undefined;
  // `completed` says nothing about trust: only the absence of a complaint does. The chain is judged
  // before the name, so a complaint about the name vouches for the chain.
  const trusted = complaint === null || code === "ERR_TLS_CERT_ALTNAME_INVALID";
  if (!trusted) return new CertificateRejected(complaint);
  if (options.verifyName === undefined) return undefined;
  const certificate = peerCertificate(socket);
  if (certificate === undefined) return tlsFailure(null);
  const mismatch = checkServerIdentity(options.verifyName, certificate);
  return mismatch === undefined ? undefined : new CertificateRejected(mismatch);
}

/** `E` when there is none, because an error without a code is not about the certificate. */
function complaintCode(complaint: Error | null): string {
  return complaint !== null && "code" in complaint ? String(complaint.code) : "E";
}

/** Undefined when there is none, for which Bun may also return an empty object. */
export function peerCertificate(socket: TlsSocket): PeerCertificate | undefined {
  const certificate: PeerCertificate | undefined = socket.getPeerCertificate();
  return certificate?.raw === undefined ? undefined : certificate;
}

export function tlsInfo(socket: TlsSocket, { withPeerName, endPoint }: Shown): TlsInfo {
  const certificate = withPeerName ? peerCertificate(socket) : undefined;
  return {
    version: socket.getTLSVersion(),
    cipher: socket.getCipher().name,
    hasPeerCertificate: certificate !== undefined,
    // Few log-ins at servers ask for it.
    get endPoint() {
      if (endPoint !== "the peer's") return endPoint;
      const shown = peerCertificate(socket);
      return shown && serverEndPoint(shown.raw);
    },
    peerCommonName: certificate && subjectCommonName(certificate.raw),
    peerDistinguishedName: certificate && subjectDistinguishedName(certificate.raw),
    alpn: socket.alpnProtocol || undefined,
  };
}

/** The wire format of ALPN: each name after its length. Bun takes no array here. */
const ALPN_NAMES = `${String.fromCharCode(postgresqlAlpn.length)}${postgresqlAlpn}`;

/** Bun takes a curve as well, which its types do not know. */
type ServerOptions = TLSOptions & { readonly ecdhCurve?: string };

/** A curve that is always offered. If it were the only one, most clients would need another round trip. */
const DEFAULT_CURVE = "prime256v1";

/**
 * Certificates are requested without `rejectUnauthorized`, since that would demand one of every
 * client; `startServerTls` refuses the bad ones itself.
 */
export function serverOptions(options: ServerTls): ServerOptions {
  const verify = options.ca !== undefined;
  return {
    key: options.key,
    cert: options.cert,
    requestCert: verify,
    rejectUnauthorized: false,
    ALPNProtocols: ALPN_NAMES,
    ...(options.passphrase === undefined ? {} : { passphrase: options.passphrase }),
    ...(options.ca === undefined ? {} : { ca: options.ca }),
    ...(options.crl === undefined ? {} : { crl: options.crl }),
    ...(options.ciphers === undefined ? {} : { ciphers: options.ciphers }),
    ...(options.ecdhCurve === undefined || options.ecdhCurve === DEFAULT_CURVE
      ? {}
      : { ecdhCurve: options.ecdhCurve }),
    secureOptions: secureOptionsOf(options),
  };
}

export function clientOptions(options: ClientTls): TLSOptions {
  return {
    rejectUnauthorized: false,
    ...(options.ca === undefined ? {} : { ca: options.ca }),
    ...(options.crl === undefined ? {} : { crl: options.crl }),
    ...(options.cert === undefined ? {} : { cert: options.cert }),
    ...(options.key === undefined ? {} : { key: options.key }),
    serverName: options.serverName ?? "", // if omitted, Bun sends the IP address
    ...(options.isDirect === true ? { ALPNProtocols: ALPN_NAMES } : {}),
  };
}
