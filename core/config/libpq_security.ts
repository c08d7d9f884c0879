/** libpq's security requirements. Each is honored or refused, since ignoring one weakens the connection. */
import { ConfigError } from "../base/errors.ts";
import type { Environment } from "./overrides.ts";

/** The properties of a connection that decide whether a variable affects it. */
export type LibpqTarget = {
  readonly isUnixSocket: boolean;
  readonly hasCa: boolean;
  readonly hasClientCertificate: boolean;
};

type UnsupportedVariable = {
  /** Whether pgpool's behavior already satisfies the value. */
  readonly isHarmless?: (value: string, target: LibpqTarget) => boolean;
  readonly alternative: string;
};

const UNSUPPORTED: Readonly<Record<string, UnsupportedVariable>> = {
  PGSERVICE: { alternative: "specify the service's options directly" },
  PGREQUIREAUTH: { alternative: "sslmode=verify-full authenticates the server" },
  PGGSSENCMODE: {
    isHarmless: (mode, { isUnixSocket }) => isUnixSocket || mode === "disable" || mode === "prefer",
    alternative: "sslmode=require encrypts with TLS",
  },
  PGREQUIREPEER: {
    isHarmless: (_, { isUnixSocket }) => !isUnixSocket,
    alternative: "directory permissions protect a Unix socket",
  },
  PGSSLCRLDIR: {
    isHarmless: (_, { isUnixSocket, hasCa }) => isUnixSocket || !hasCa,
    alternative: "PGSSLCRL names a file of CRLs",
  },
  PGSSLCERTMODE: {
    isHarmless: (mode, { hasClientCertificate }) =>
      mode === "allow" || (mode === "disable" && !hasClientCertificate),
    alternative: "PGSSLCERT names the client certificate",
  },
};

/** PGSSLMAXPROTOCOLVERSION is not refused, since a newer protocol version is no weaker. */
export function refuseUnsupportedVariables(env: Environment, target: LibpqTarget): void {
  for (const [variable, { isHarmless, alternative }] of Object.entries(UNSUPPORTED)) {
    const value = env[variable];
    if (!value || isHarmless?.(value, target)) continue;
    throw new ConfigError(`environment variable ${variable}=${value} is not supported`, {
      hint: `Unset it; ${alternative}.`,
    });
  }
}

/** The deprecated form of PGSSLMODE=require. */
export const requiresSsl = ({ PGREQUIRESSL }: Environment): boolean =>
  PGREQUIRESSL?.startsWith("1") === true;

/** Versions before 1.2 are never used, which satisfies a lower minimum. */
export function minProtocolVersion(text: string): "TLSv1.2" | "TLSv1.3" {
  if (/^TLSv1(\.[123])?$/i.test(text)) return text.endsWith("3") ? "TLSv1.3" : "TLSv1.2";
  throw new ConfigError(`invalid ssl_min_protocol_version value: "${text}"`, {
    hint: "Set the option or PGSSLMINPROTOCOLVERSION to TLSv1.2 or TLSv1.3.",
  });
}
