/** Maps a client's startup packet to its pool and to the startup packet for the servers. */
import { type PoolSettings, resolvePool } from "../../../core/config/pools/resolve.ts";
import type { Config } from "../../../core/config/schema.ts";
import { hidesWarnings, MESSAGE_LEVEL } from "../../../core/sql/syntax/message_level.ts";
import { type ClientStartup, parseStartup, type StartupRequest } from "../../auth/startup.ts";
import { startupSetting, withDefaultSettings } from "../../pool/shared/login/startup_settings.ts";
import { needsWarnings } from "../../server/warning_level.ts";

/** Clients with the same packet share one request. */
const cache = new WeakMap<Config, WeakMap<ClientStartup, StartupRequest>>();

/** Undefined if pools_file does not list the database. */
export function resolveRequest(config: Config, client: ClientStartup): StartupRequest | undefined {
  const requests = cache.get(config) ?? new WeakMap<ClientStartup, StartupRequest>();
  const cached = requests.get(client);
  if (cached !== undefined) return cached;
  const pool = resolvePool(config, client);
  if (pool === undefined) return undefined;
  const startup = pool.isListed ? serverStartup(client, pool) : client;
  const server = needsWarnings(config, pool.server) ? keepingWarnings(startup) : startup;
  const poolKey = JSON.stringify([pool.name, pool.target, pool.connectQuery]);
  const request = { ...server, key: poolKey + server.key, poolKey, client, pool };
  cache.set(config, requests.set(client, request));
  return request;
}

function keepingWarnings(startup: ClientStartup): ClientStartup {
  if (!hidesWarnings(startupSetting(startup.parameters, MESSAGE_LEVEL))) return startup;
  const others = [...startup.parameters].filter(([name]) => name.toLowerCase() !== MESSAGE_LEVEL);
  return parseStartup({ ...startup, parameters: new Map(others).set(MESSAGE_LEVEL, "warning") });
}

function serverStartup(client: ClientStartup, pool: PoolSettings): ClientStartup {
  const defaults = new Map(pool.startupSettings);
  // A promoted standby accepts writes before pgpool learns of the promotion.
  if (pool.target === "standby") defaults.set("default_transaction_read_only", "on");
  const parameters = withDefaultSettings(client.parameters, defaults);
  parameters.set("user", pool.user).set("database", pool.dbname);
  return parseStartup({ ...client, parameters });
}
