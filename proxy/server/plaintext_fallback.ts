/** Warns when sslmode `prefer` falls back to plaintext after a failed handshake. */
import { PgpoolError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { BackendAddress } from "./address.ts";

/** Health checks would repeat the warning, so a server is reported once until TLS works again. */
const reported = new WeakMap<Log, Set<string>>();

const keyOf = ({ hostname, port, tlsProfile }: BackendAddress) =>
  `${hostname}:${port} ${tlsProfile}`;

export function warnOfFallback(log: Log, address: BackendAddress, cause: unknown): void {
  const servers = reported.get(log) ?? new Set<string>();
  if (servers.has(keyOf(address))) return;
  reported.set(log, servers.add(keyOf(address)));
  const server = `${address.hostname}:${address.port}`;
  log.write("WARNING", `TLS handshake with server ${server} failed; connected without encryption`, {
    detail: cause instanceof PgpoolError ? cause.detail : String(cause),
    hint: "Check the server's certificate and log. Set backend_sslmode to require or verify-full to prevent the fallback.",
  });
}

export function resetFallbackWarning(log: Log, address: BackendAddress): void {
  reported.get(log)?.delete(keyOf(address));
}
