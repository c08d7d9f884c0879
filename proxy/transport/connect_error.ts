/**
 * Determines the actual cause of a failed connect. ECONNREFUSED proves that the server is down, but
 * Bun reports it for every immediate error, such as descriptor exhaustion or a missing route.
 */
import { isIP } from "node:net";
import { networkInterfaces } from "node:os";

export type DialAddress =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix"; readonly path: string };

export function systemError(code: string, message: string): Error & { readonly code: string } {
  return Object.assign(new Error(message), { code });
}

export function codeOf(error: unknown): string | undefined {
  const { code } = (error ?? {}) as { readonly code?: unknown };
  return typeof code === "string" ? code : undefined;
}

/** Errors that Bun may misreport as ECONNREFUSED. */
const LOCAL_ERROR_CODES: readonly string[] = [
  "EMFILE",
  "ENFILE",
  "ENOMEM",
  "ENOBUFS",
  "ENETUNREACH",
  "EHOSTUNREACH",
  "ENETDOWN",
  "EACCES",
  "EPERM",
];

/**
 * Recovers a misreported error by connecting a UDP socket to the address, which sends nothing but
 * fails for the same local reasons.
 */
export async function actualConnectError(error: unknown, address: DialAddress): Promise<unknown> {
  if (codeOf(error) !== "ECONNREFUSED" || !("Bun" in globalThis)) return error;
  const hostname = address.kind === "tcp" ? address.host : "127.0.0.1";
  try {
    const socket = await Bun.udpSocket({
      hostname: isIP(hostname) === 6 ? "::" : "0.0.0.0",
      connect: { hostname, port: DISCARD_PORT },
    });
    socket.close();
    return error;
  } catch (reason) {
    const code = codeOf(reason);
    if (code === undefined || !LOCAL_ERROR_CODES.includes(code)) return error;
    return systemError(code, `connect ${code} ${hostname}`);
  }
}

/** Wraps `dial` so that it rejects with the actual error. */
export function withActualError<T>(
  dial: (address: DialAddress, signal: AbortSignal) => Promise<T>,
): typeof dial {
  return async (address, signal) => {
    try {
      return await dial(address, signal);
    } catch (error) {
      throw await actualConnectError(error, address);
    }
  };
}

/** Any port works. */
const DISCARD_PORT = 9;

/**
 * Whether connect failed because this host has no address in the family, such as `::1` without
 * IPv6. The results for the other addresses take precedence over such an error.
 */
export function isUnavailableFamily(error: unknown, address: DialAddress): boolean {
  if (address.kind === "unix") return false;
  const code = codeOf(error);
  if (code !== "EADDRNOTAVAIL" && code !== "ENETUNREACH" && code !== "EAFNOSUPPORT") return false;
  const family = `IPv${isIP(address.host)}`;
  const isLocal = address.host === "::1" || address.host.startsWith("127.");
  const local = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  return !local.some((each) => each.family === family && (isLocal || isRoutable(each)));
}

const isRoutable = (local: { readonly address: string; readonly internal: boolean }): boolean =>
  !local.internal && !local.address.toLowerCase().startsWith("fe80:");
