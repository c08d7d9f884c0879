/** TLS under Bun: socket options, server certificate verification and connection info. */
import { checkServerIdentity, type PeerCertificate } from "node:tls";
import type { Socket, TLSOptions } from "bun";
import { channelBindingHash, subjectCommonName } from "./certificate.ts";
import type { ClientTls, ServerTls, TlsInfo } from "./conn.ts";
import { subjectDistinguishedName } from "./distinguished_name.ts";
import {
  CertificateRejected,
  postgresqlAlpn,
  protocolOptionsOf,
  secureOptionsOf,
  tlsFailure,
} from "./handshake.ts";

type TlsSocket = Pick<
  Socket<unknown>,
  "getPeerCertificate" | "getTLSVersion" | "getCipher" | "alpnProtocol"
>;

/** Which certificate details `tlsInfo` reports. */
export type CertInfoOptions = {
  readonly withPeerName: boolean;
  /** The local certificate's hash. A TLS client uses the peer's. */
  readonly endPoint: Uint8Array | undefined | "the peer's";
};

/**
 * Verifies the server certificate. Bun checks it against the SNI name, but `verifyName` decides
 * whether the name matters.
 */
export function verifyServer(
  options: ClientTls,
  socket: TlsSocket,
  completed: boolean,
  verifyError: Error | null,
): Error | undefined {
  const code = verifyErrorCode(verifyError);
  // A failed handshake has a system error code (EPROTO, ECONNRESET). An OpenSSL verification code
  // (CERT_HAS_EXPIRED) means the handshake itself completed.
  const secured = verifyError === null ? completed : !/^E[A-Z0-9]*$/.test(code);
  if (!secured) return tlsFailure(verifyError);
  if (options.ca === undefined && options.verifyName === undefined) return undefined;
  // Trust depends on `verifyError`, not `completed`. The chain is verified before the name, so a
  // name mismatch implies a valid chain.
  const trusted = verifyError === null || code === "ERR_TLS_CERT_ALTNAME_INVALID";
  if (!trusted) return new CertificateRejected(verifyError);
  if (options.verifyName === undefined) return undefined;
  const certificate = peerCertificate(socket);
  if (certificate === undefined) return tlsFailure(null);
  const mismatch = checkServerIdentity(options.verifyName, certificate);
  return mismatch === undefined ? undefined : new CertificateRejected(mismatch);
}

/** Defaults to `E`, since an error without a code is not a certificate error. */
function verifyErrorCode(verifyError: Error | null): string {
  return verifyError !== null && "code" in verifyError ? String(verifyError.code) : "E";
}

/** Undefined when there is none, for which Bun may also return an empty object. */
export function peerCertificate(socket: TlsSocket): PeerCertificate | undefined {
  const certificate: PeerCertificate | undefined = socket.getPeerCertificate();
  return certificate?.raw === undefined ? undefined : certificate;
}

export function tlsInfo(socket: TlsSocket, { withPeerName, endPoint }: CertInfoOptions): TlsInfo {
  const certificate = withPeerName ? peerCertificate(socket) : undefined;
  const info = {
    version: socket.getTLSVersion(),
    cipher: socket.getCipher().name,
    hasPeerCertificate: certificate !== undefined,
    endPoint: endPoint === "the peer's" ? undefined : endPoint,
    peerCommonName: certificate && subjectCommonName(certificate.raw),
    peerDistinguishedName: certificate && subjectDistinguishedName(certificate.raw),
    alpn: socket.alpnProtocol || undefined,
  };
  // A getter would retain a closure per client.
  if (endPoint !== "the peer's") return info;
  return {
    ...info,
    // Lazy, since few server logins need it.
    get endPoint() {
      const peerCert = peerCertificate(socket);
      return peerCert && channelBindingHash(peerCert.raw);
    },
  };
}

/** ALPN wire format (length-prefixed names). Bun does not accept an array here. */
const ALPN_NAMES = `${String.fromCharCode(postgresqlAlpn.length)}${postgresqlAlpn}`;

/** Bun supports `ecdhCurve`, but its types omit it. */
type ServerOptions = TLSOptions & { readonly ecdhCurve?: string };

/** Always offered. Restricting TLS to this curve would cost most clients an extra round trip. */
const DEFAULT_CURVE = "prime256v1";

/**
 * `rejectUnauthorized` is off because it would require a certificate from every client.
 * `startServerTls` rejects invalid ones.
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
    ...(options.ciphers === undefined ? {} : { ciphers: options.ciphers }),
    secureOptions: protocolOptionsOf(options),
    serverName: options.serverName ?? "", // if omitted, Bun sends the IP address
    ...(options.isDirect === true ? { ALPNProtocols: ALPN_NAMES } : {}),
  };
}
