/** Builds the address of each kind of connection target, and resolves its TLS settings. */

import { isDeepStrictEqual } from "node:util";
import { type NodeId, nodeId } from "../../core/base/state.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import { hasMoved } from "../../core/config/server_move.ts";
import { DEFAULT_TLS_PROFILE, tlsProfileOf } from "../../core/config/server_tls.ts";
import type { ClientTls } from "../transport/conn.ts";
import type { BackendTls } from "../transport/handshake.ts";
import { BackendTlsFailed } from "./backend_tls.ts";
import type { HostList } from "./host_list.ts";

export type BackendAddress = {
  readonly id: NodeId;
  readonly hostname: string;
  readonly port: number;
  readonly connectTimeoutMs: number;
  readonly loginTimeoutMs?: number | undefined;
  /** Resolved for each connection, so that cancel requests also use renewed certificates. */
  readonly tlsProfile: string;
  /** The `host` of a pools_file entry, for which `id` means nothing to the user. */
  readonly isStandalone?: boolean;
  /** If set, it chooses the host, and `hostname` is only for messages. */
  readonly hostList?: HostList | undefined;
};

/** The settings of servers that override `backend_ssl*`. An undefined value disables TLS. */
export type TlsProfiles = ReadonlyMap<string, BackendTls | undefined>;

export type OutgoingTls = {
  /** The default for servers. Undefined disables TLS. */
  readonly tls: BackendTls | undefined;
  readonly tlsProfiles?: TlsProfiles | undefined;
  /** For LDAP servers and other pgpools. */
  readonly peerTls?: ClientTls | undefined;
  /** Set if changed files were reread since the last reload. */
  readonly tlsBeforeRenewal?: ServerTlsSettings | undefined;
};

type ServerTlsSettings = Pick<OutgoingTls, "tls" | "tlsProfiles">;

/** Pooled connections expire when this changes, so a reload expires them and a renewal does not. */
export const tlsAtLastReload = ({
  tls,
  tlsProfiles,
  tlsBeforeRenewal,
}: OutgoingTls): ServerTlsSettings => tlsBeforeRenewal ?? { tls, tlsProfiles };

export function nodeAddress(config: Config, id: NodeId): BackendAddress {
  const { hostname = "", port = 0, connect_timeout = 10_000, tls } = config.backends[id] ?? {};
  return {
    id,
    hostname,
    port,
    connectTimeoutMs: connect_timeout,
    loginTimeoutMs: config.server_login_timeout || undefined,
    tlsProfile: tlsProfileOf(config, tls),
  };
}

export const standaloneAddress = (
  config: Config,
  server: PoolServer,
  hostList?: HostList,
): BackendAddress => ({
  id: nodeId(0),
  hostname: server.hosts.join(","),
  port: server.port,
  connectTimeoutMs: config.connect_timeout,
  loginTimeoutMs: config.server_login_timeout || undefined,
  tlsProfile: server.tlsProfile ?? DEFAULT_TLS_PROFILE,
  isStandalone: true,
  hostList,
});

/** A watchdog peer or the local pgpool. `backend_ssl*` does not apply to either. */
export const pgpoolAddress = (
  kind: "peer" | "local",
  hostname: string,
  port: number,
  connectTimeoutMs: number,
): BackendAddress => ({ id: nodeId(0), hostname, port, connectTimeoutMs, tlsProfile: kind });

type TlsSetup = { readonly config: Config; readonly backendDeps: OutgoingTls };

/** Whether a reload changed the TLS settings of an existing server, or their files. */
export function hasServerTlsChanged(before: TlsSetup, after: TlsSetup): boolean {
  const profileOf = ({ config }: TlsSetup, id: NodeId) => nodeAddress(config, id).tlsProfile;
  const kept = before.config.backends.filter((each) => !hasMoved(each, after.config));
  const old = tlsAtLastReload(before.backendDeps);
  const next = tlsAtLastReload(after.backendDeps);
  return (
    (after.config.backend_sslmode !== "" && !isDeepStrictEqual(old.tls, next.tls)) ||
    kept.some(({ id }) => profileOf(before, id) !== profileOf(after, id)) ||
    [...(old.tlsProfiles ?? [])].some(
      ([key, tls]) =>
        next.tlsProfiles?.has(key) && !isDeepStrictEqual(tls, next.tlsProfiles.get(key)),
    )
  );
}

export function resolveTls(loaded: OutgoingTls, address: BackendAddress): BackendTls | undefined {
  const { tlsProfile } = address;
  if (tlsProfile === DEFAULT_TLS_PROFILE) return loaded.tls;
  if (tlsProfile === "peer") return loaded.peerTls;
  if (tlsProfile === "local") return {};
  if (loaded.tlsProfiles?.has(tlsProfile)) return loaded.tlsProfiles.get(tlsProfile);
  // The default settings may be weaker.
  const reason = "the server was added after the TLS files were read";
  throw new BackendTlsFailed(address, "TLS settings are not loaded", reason, "Run pgpool reload.");
}
