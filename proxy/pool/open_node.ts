/** Opens a connection to a node, and reports an unreachable node to the control plane. */

import type { BackendSecret } from "../../core/auth/exchange.ts";
import { BackendUnavailable, NotAccepting } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { usesPgpoolErrors } from "../../core/config/client_errors.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import { isDnsFailure, resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import type { StartupRequest } from "../auth/startup.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "../server/backend.ts";
import type { Draining } from "../server/draining.ts";
import type { Endpoints } from "../server/endpoints.ts";
import type { EngineControl } from "../server/engine_control.ts";
import { needsWarnings, openWithWarnings } from "../server/warning_level.ts";
import { resourceExhausted } from "../util/resource_exhaustion.ts";
import type { BackendSet } from "./backend_set.ts";

/** Reuses the secret of the existing connections. */
async function secretOf({
  secret,
}: {
  readonly secret: BackendSecret | undefined;
}): Promise<BackendSecret> {
  if (secret !== undefined) return secret;
  throw new BackendUnavailable("failed to authenticate to another backend", {
    detail: "This backend requires a password, but the previous one did not.",
  });
}

/** Credentials for another connection as the client's user. */
export const additionalLogin = ({
  request,
  set,
}: {
  readonly request: StartupRequest;
  readonly set: BackendSet;
}): BackendLogin => ({
  startup: request.packet,
  user: request.user,
  isReplication: request.replication,
  secretFor: () => secretOf(set),
});

export interface NodeOpener {
  /** Undefined for the cluster of pgpool.conf. */
  readonly server?: PoolServer | undefined;
  readonly config: Config;
  readonly draining: Pick<Draining, "isStillLive">;
  readonly backendDeps: BackendDeps;
  readonly endpoints: Pick<Endpoints, "open">;
  readonly control: EngineControl;
  addressOf(node: NodeId): BackendAddress;
}

export function openNode(
  engine: NodeOpener,
  log: Log,
  node: NodeId,
  login: BackendLogin,
  signal: AbortSignal,
): Promise<Backend> {
  const open = (each: BackendLogin) => connect(engine, log, node, each, signal);
  return needsWarnings(engine.config, engine.server) && login.isReplication !== true
    ? openWithWarnings(open, login, signal)
    : open(login);
}

async function connect(
  engine: NodeOpener,
  log: Log,
  node: NodeId,
  login: BackendLogin,
  outer: AbortSignal,
): Promise<Backend> {
  const detached = new AbortController();
  const timer = abortWhenDetached(detached, engine, node);
  const signal = AbortSignal.any([outer, detached.signal]);
  try {
    const backend = await engine.endpoints.open(node, login, signal);
    engine.control.connected(node);
    return backend;
  } catch (error) {
    if (error instanceof BackendUnavailable && !signal.aborted) {
      throw unreachable(engine, log, node, error);
    }
    throw error;
  } finally {
    clearInterval(timer);
  }
}

/** Minimum grace period for a login to a detached server. */
const DETACHED_MS = 1000;

function abortWhenDetached(
  login: AbortController,
  engine: NodeOpener,
  node: NodeId,
): ReturnType<typeof setInterval> {
  let wasLive = true;
  return setInterval(() => {
    const isLiveNow = engine.draining.isStillLive(node);
    if (!wasLive && !isLiveNow)
      login.abort(
        new NotAccepting(`DB node ${node} was detached during login`, {
          hint: "Connect again.",
        }),
      );
    wasLive = isLiveNow;
  }, DETACHED_MS);
}

/**
 * The error for an unreachable node, which is detached if `failover_on_backend_error` is on. Local
 * resource exhaustion fails only this client.
 */
function unreachable(
  { config, control, server }: NodeOpener,
  log: Log,
  node: NodeId,
  error: BackendUnavailable,
): BackendUnavailable {
  log.write("LOG", error.message, { detail: error.detail });
  // A DNS failure must not start a failover, but it is not resource exhaustion either.
  if (isDnsFailure(error) && (server !== undefined || !usesPgpoolErrors(config)))
    return new NotAccepting("could not connect to server", { detail: error.detail });
  const exhaustion = resourceErrorOf(error);
  if (exhaustion !== undefined) return resourceExhausted(exhaustion);
  if (server !== undefined)
    return new NotAccepting(`could not connect to server ${server.key}`, { detail: error.detail });
  const allowed = config.backends[node]?.flag.allowToFailover ?? true;
  if (config.failover_on_backend_error && allowed) {
    control.suspect(node, error.detail ?? error.message);
    return new NotAccepting("failed to create a backend connection", {
      detail: "executing failover on backend",
      hint: `DB node ${node} is unreachable. Reconnect, and see the pgpool log for the cause.`,
    });
  }
  // Nothing else would notice the outage. With these settings the report starts no failover.
  if (config.backends[node]?.health_check_period === 0) control.lost(node, "error", error.message);
  // Only Pgpool-II's message explains failover settings, which a URL or pgbouncer.ini lacks.
  if (!usesPgpoolErrors(config))
    return new NotAccepting("could not connect to server", {
      detail: error.detail ?? error.message,
    });
  const why = config.failover_on_backend_error
    ? `backend_flag${node} has DISALLOW_TO_FAILOVER`
    : "failover_on_backend_error is off";
  return new NotAccepting(`failed to create a backend ${node} connection`, {
    detail: `not executing failover because ${why}; ${error.detail ?? error.message}`,
  });
}
