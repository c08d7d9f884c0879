/** Refuses a URL without a password at startup if pgpool would have to refuse all of its clients. */

import { ConfigError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { ServerTrust } from "../../proxy/auth/server_trust.ts";
import { srCheckLogin } from "../../proxy/failover/health/probes.ts";
import { type ProbeDeps, withBackend } from "../../proxy/server/connection.ts";
import { hasOwnIdentity, runsIdentServer } from "../../proxy/server/own_identity.ts";
import { localInterfaces, lookupHost } from "../server/process/host_lookup.ts";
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
  for (const { id, hostname, port } of config.backends.filter(isUsed)) {
    if (down.includes(id)) continue;
    // Each client login repeats a check that fails here.
    const reason = await whyNotTrusted(deps, id).catch(() => undefined);
    if (reason === undefined) continue;
    throw new ConfigError(
      `clients need a password, because the server at "${hostname}", port ${port} admits pgpool but may not admit them`,
      {
        detail: reason,
        hint: `Choose a password, set it in PGPASSWORD or in the URL, and run this command again. Clients then log in to pgpool as "${config.sr_check_user}" with that password. The server does not need to know it.`,
      },
    );
  }
}

/** The result for a client on this host. */
async function whyNotTrusted(deps: ProbeDeps, node: NodeId): Promise<string | undefined> {
  const login = srCheckLogin(deps.config());
  const target = {
    deps: deps.backendDeps(),
    address: deps.addressOf(node),
    startup: { ...login, replication: false, physicalReplication: false },
    interfaces: localInterfaces(),
    resolve: lookupHost,
    runsIdentServer,
    internalLogins: () => [],
  };
  const limit = { timeoutMs: LOGIN_TIMEOUT_MS, signal: new AbortController().signal };
  return await withBackend(deps, node, login, limit, async (backend) => {
    if (backend.demand !== "trust") return undefined;
    return await new ServerTrust(() => 0).whyNotTrusted({
      target,
      client: { peer: { kind: "tcp", host: "127.0.0.1", port: 0 } },
      fingerprint: undefined,
      withConnection: (work) => work(backend),
    });
  });
}
