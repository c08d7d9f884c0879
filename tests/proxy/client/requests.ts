import type { Config } from "../../../core/config/schema.ts";
import { parseStartup, type StartupRequest } from "../../../proxy/auth/startup.ts";
import { resolveRequest } from "../../../proxy/client/login/pool_request.ts";

/** The request of a client with these startup parameters. */
export function requestOf(config: Config, startup: Record<string, string>): StartupRequest {
  const parameters = new Map(Object.entries(startup));
  const request = resolveRequest(config, parseStartup({ major: 3, minor: 0, parameters }));
  if (request === undefined) throw new Error("the database is not listed");
  return request;
}
