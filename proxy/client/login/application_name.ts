/** `application_name_add_host`: appends the client's address to its initial application_name. */
import type { Config } from "../../../core/config/schema.ts";
import { parseStartup, type StartupRequest } from "../../auth/startup.ts";
import type { SharedAccess } from "../../pool/shared/lease/client_leases.ts";
import { withApplicationName } from "../../pool/shared/login/login_cache.ts";
import { reportedValue } from "../../server/reported_parameters.ts";
import type { PeerAddress } from "../../transport/conn.ts";

const SETTING = "application_name";
/** PostgreSQL truncates a longer name, with a notice. */
const LENGTH_MAX = 63;

/** Uses PgBouncer's format. */
function nameWithHost(name: string | undefined, peer: PeerAddress, config: Config): string {
  const { host, port } = peer.kind === "tcp" ? peer : { host: "unix", port: config.port };
  const address = host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
  return `${name || "app"} - ${address}`.slice(0, LENGTH_MAX);
}

/** For a shared pool. Applied after the login, so that clients still share its cached result. */
export function accessWithHost(
  access: SharedAccess,
  peer: PeerAddress,
  config: Config,
): SharedAccess {
  if (!config.application_name_add_host) return access;
  const { login } = access;
  // The server has already converted the reported name to ASCII.
  const value = nameWithHost(reportedValue(login.reported, SETTING), peer, config);
  return { ...access, login: withApplicationName(login, value) };
}

/** For a client with its own connections. Routing still uses the original name. */
export function requestWithHost(
  request: StartupRequest,
  peer: PeerAddress,
  config: Config,
): StartupRequest {
  if (!config.application_name_add_host) return request;
  const name = nameWithHost(request.applicationName, peer, config);
  const parameters = new Map(request.parameters).set(SETTING, name);
  const { packet, key } = parseStartup({ ...request, parameters });
  return { ...request, parameters, packet, key: request.poolKey + key };
}
