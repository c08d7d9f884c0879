/** The listening sockets for clients: the TCP addresses and Unix sockets of pgpool.conf. */

import { ConfigError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { ListenAddress, Listener } from "./conn.ts";
import { dedupeAddresses } from "./overlap.ts";

/** As in Pgpool-II. */
const BACKLOG_MAX = 10_000;
/** When the backlog is full, a client retries only after a second or more. */
const BACKLOG_MIN = 512;

type ListenerParams = Pick<
  Config,
  | "listen_addresses"
  | "port"
  | "unix_socket_directories"
  | "unix_socket_permissions"
  | "num_init_children"
  | "listen_backlog_multiplier"
>;

/** The sockaddr_un path limit, excluding the final NUL (unix(7)). */
const SOCKET_PATH_BYTES_MAX = 107;

/** The configured listen addresses, TCP first. `groupId` is the GID of unix_socket_group. */
export function listenAddresses(
  params: ListenerParams,
  groupId?: number | undefined,
): readonly ListenAddress[] {
  const { port } = params;
  const wanted = params.num_init_children * params.listen_backlog_multiplier;
  const backlog = Math.min(Math.max(wanted, BACKLOG_MIN), BACKLOG_MAX);
  const hosts = params.listen_addresses.map((host): ListenAddress => {
    return { kind: "tcp", host, port, backlog };
  });
  const mode = params.unix_socket_permissions;
  const sockets = params.unix_socket_directories.map((dir): ListenAddress => {
    const path = `${dir}/.s.PGSQL.${port}`;
    return groupId === undefined
      ? { kind: "unix", path, mode, backlog }
      : { kind: "unix", path, mode, backlog, groupId };
  });
  return [...hosts, ...sockets];
}

/**
 * Listens on all addresses. Throws a ConfigError if none succeeds, a port is in use, or a Unix
 * socket cannot be created. Other failures are warnings.
 */
export async function openListeners<Client>(
  transport: {
    listen(address: ListenAddress, onClient: (client: Client) => void): Promise<Listener>;
  },
  addresses: readonly ListenAddress[],
  onClient: (client: Client) => void,
  log: Log,
  inUseHint?: string,
): Promise<readonly Listener[]> {
  const listeners: Listener[] = [];
  const failures: string[] = [];
  const { addresses: unique, duplicates } = await dedupeAddresses(withoutLongPaths(addresses, log));
  for (const name of duplicates) {
    log.write("LOG", `"${name}" duplicates another listen address`);
  }
  for (const address of unique) {
    const name = address.kind === "tcp" ? `${address.host}:${address.port}` : address.path;
    log.write("LOG", `Setting up socket for ${name}`);
    try {
      listeners.push(await transport.listen(address, onClient));
    } catch (error) {
      const reason = reasonOf(error);
      failures.push(`${name}: ${reason}`);
      if (address.kind === "unix" || isAddressInUse(error)) {
        await Promise.all(listeners.map((listener) => listener.close()));
        throw new ConfigError(`failed to bind a socket: "${name}"`, {
          detail: `bind socket failed with error: "${reason}"`,
          hint: isAddressInUse(error) ? inUseHint : undefined,
        });
      }
      const detail = `bind on socket failed with error "${reason}"`;
      log.write("WARNING", "failed to create INET domain socket", { detail });
    }
  }
  if (listeners.length === 0) {
    throw new ConfigError("could not open any socket for clients", {
      detail: failures.join("; ") || "listen_addresses and unix_socket_directories are empty",
    });
  }
  return listeners;
}

/**
 * Skips Unix sockets whose path is too long, with a warning. As in Pgpool-II, it is an error if
 * none remains.
 */
function withoutLongPaths(addresses: readonly ListenAddress[], log: Log): readonly ListenAddress[] {
  const isUnix = ({ kind }: ListenAddress): boolean => kind === "unix";
  const usable = addresses.filter((address) => {
    if (address.kind === "tcp") return true;
    if (Buffer.byteLength(address.path) <= SOCKET_PATH_BYTES_MAX) return true;
    const limit = `maximum ${SOCKET_PATH_BYTES_MAX} bytes`;
    log.write("WARNING", `Unix-domain socket path "${address.path}" is too long (${limit})`);
    return false;
  });
  if (addresses.some(isUnix) && !usable.some(isUnix)) {
    throw new ConfigError("could not create any Unix-domain sockets", {
      hint: "Shorten unix_socket_directories.",
    });
  }
  return usable;
}

/** strerror(3) messages for common errors. */
const systemTexts: { readonly [code: string]: string } = {
  EADDRINUSE: "Address already in use",
  EADDRNOTAVAIL: "Cannot assign requested address",
  EACCES: "Permission denied",
  ENOENT: "No such file or directory",
};

function reasonOf(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  const { code } = error as { readonly code?: unknown };
  return (typeof code === "string" ? systemTexts[code] : undefined) ?? error.message;
}

/** Fatal, because pgpool would appear to work while another process owns the port. */
function isAddressInUse(error: unknown): boolean {
  return error instanceof Error && (error as { code?: unknown }).code === "EADDRINUSE";
}
