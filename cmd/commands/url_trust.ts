/** Refuses a URL without a password at startup if pgpool would have to refuse all of its clients. */

import { ConfigError } from "../../core/base/errors.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { srCheckLogin } from "../../proxy/failover/health/probes.ts";
import { backendLoginOf, reasonOf } from "../../proxy/server/connection.ts";
import { isDenied } from "../../proxy/server/login_refused.ts";
import { hasOwnIdentity } from "../../proxy/server/own_identity.ts";
import { openAnonymously } from "../../proxy/server/server_trust.ts";
import type { ServerFiles } from "./check.ts";
import { createProbeDeps } from "./check_servers.ts";
import type { TestedServers } from "./url_setup.ts";

const LOGIN_TIMEOUT_MS = 10_000;

/** @throws ConfigError if a server admits the URL's user only by pgpool's own identity */
export async function requireServerTrust(
  config: Config,
  files: ServerFiles,
  { down }: TestedServers,
): Promise<void> {
  if (!config.enable_pool_hba || !(await hasOwnIdentity(config))) return;
  const deps = createProbeDeps(config, files);
  const login = backendLoginOf(deps, srCheckLogin(config));
  for (const { id, hostname, port } of config.backends.filter(isUsed)) {
    if (down.includes(id)) continue;
    try {
      const signal = AbortSignal.timeout(LOGIN_TIMEOUT_MS);
      (await openAnonymously(deps.backendDeps(), deps.addressOf(id), login, signal)).close();
    } catch (error) {
      if (!isDenied(error)) continue; // each client login repeats the check
      throw new ConfigError(
        `clients need a password, because the server at "${hostname}", port ${port} admits pgpool but may not admit them`,
        {
          detail: reasonOf(error),
          hint: `Choose a password, set it in PGPASSWORD or in the URL, and run this command again. Clients then log in to pgpool as "${login.user}" with that password. The server does not need to know it.`,
        },
      );
    }
  }
}
