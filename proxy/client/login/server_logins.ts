/** Opens a client's connections to all servers. */

import { NotAccepting } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { isLive, type NodeId, primaryOrMain, replicates } from "../../../core/base/state.ts";
import { AuthQueryUnavailable } from "../../auth/auth_query.ts";
import { hasForcedLogin, passwordValidator, usesPasswordSource } from "../../auth/forced_user.ts";
import { Authenticator, type StartupRequest } from "../../auth/startup.ts";
import { BackendSet } from "../../pool/backend_set.ts";
import { openNode } from "../../pool/open_node.ts";
import { connectAllNodes, ParallelConnect } from "../../pool/parallel_connect.ts";
import type { Backend } from "../../server/backend.ts";
import { runConnectQuery } from "../../server/connect_query.ts";
import {
  conflictsWithPrimary,
  type LoginIdentity,
  queryLoginIdentity,
} from "../../server/login_identity.ts";
import type { Channel } from "../../transport/channel.ts";
import { requireFreeDescriptor } from "../../util/resource_exhaustion.ts";
import { allNodesDown } from "../connection/session_start.ts";
import type { EngineServices, LoginServices } from "../engine_services.ts";

const neverPooled = new Set(["template0", "template1", "postgres", "regression"]);

/**
 * Authenticates by pool_hba.conf. Reports a server that auth_user cannot reach to the control
 * plane, because the login fails before `openNode` could.
 */
export async function beginLogin(
  { auth: { login }, control }: LoginServices,
  channel: Channel,
  request: StartupRequest,
  begun?: Authenticator,
): Promise<Authenticator> {
  try {
    const authenticator = begun ?? (await Authenticator.begin(login, channel, request.client));
    if (usesPasswordSource(request.pool, login))
      await authenticator.usePasswordSource(request.pool);
    else if (hasForcedLogin(request.pool)) await authenticator.useForcedLogin(request.pool);
    return authenticator;
  } catch (error) {
    if (error instanceof AuthQueryUnavailable && error.unreachable !== undefined)
      control.lost(error.unreachable, "error", "auth_user could not connect");
    throw error;
  }
}

export async function openSet(
  authenticator: Authenticator,
  request: StartupRequest,
  engine: EngineServices,
  log: Log,
  signal: AbortSignal,
): Promise<BackendSet> {
  const { state, config, clock, slowStandbys, steadyClock, accessValidator } = engine;
  const since = steadyClock();
  const needed = request.standby ?? primaryOrMain(state);
  if (needed === undefined) throw allNodesDown();
  const isSingleNode = request.replication || state.mode === "raw";
  if (isSingleNode || state.nodes.length === 1) authenticator.enablePassThrough();
  const login = {
    startup: request.packet,
    user: request.user,
    isReplication: request.replication,
    secretFor: authenticator.secretFor.bind(authenticator),
  };
  const attempts = new ParallelConnect(signal, (node, given) =>
    openNode(engine, log, node, login, given),
  );
  try {
    const first = attempts.begin(needed);
    for (const { id } of isSingleNode ? [] : state.nodes.filter(isLive)) {
      if (id !== needed && !slowStandbys.isSlow(id)) void attempts.begin(id);
    }
    const { demand } = await first;
    if (replicates(state)) await connectAllNodes(attempts, engine, signal);
    else if (attempts.pending.size > 0)
      await slowStandbys.awaitConnections(attempts, () => !authenticator.isPrompting);
    // A reader endpoint without servers stays attached, and a set can be pooled only if it may lack that node.
    if (config.backends[needed]?.flag.alwaysPrimary) {
      for (const [node, failure] of attempts.failures)
        if (failure instanceof NotAccepting) slowStandbys.markSlow(node);
    }
    const backends = attempts.opened;
    authenticator.finish(backends.flatMap((each) => each?.demand ?? []));
    const secret = await authenticator.usedSecret(demand);
    requireFreeDescriptor();
    const loginIdentity =
      request.replication || replicates(state)
        ? undefined
        : await identifyLogin(backends, needed, engine);
    const hasConnectQuery = request.pool.connectQuery !== "" && !request.replication;
    if (hasConnectQuery)
      await Promise.all(backends.map((each) => each && runConnectQuery(each, request.pool, log)));
    const mayPool =
      config.connection_cache &&
      !config.application_name_add_host && // the startup packet is specific to this client
      !hasConnectQuery && // reset_query_list would undo it
      !request.replication &&
      !neverPooled.has(request.database) &&
      // Otherwise only the server could check the next client's password.
      (demand === "trust" || secret !== undefined);
    const hasSamePassword = passwordValidator(engine.auth.login, request.pool, secret);
    const withStandbyTimeout = <T>(responses: Promise<T>) =>
      replicates(state) ? responses : slowStandbys.awaitResponses(responses, backends, needed);
    const loginInfo = mayPool
      ? await withStandbyTimeout(
          accessValidator.capture(backends, {
            node: needed,
            database: request.database,
            since,
            demand,
            hasSamePassword,
            ignoresTokenAge: secret?.kind === "external",
          }),
        )
      : undefined;
    return new BackendSet({
      identity: request,
      backends,
      demand,
      secret,
      loginInfo: loginInfo?.hasLoginTrigger === true ? undefined : loginInfo,
      loginIdentity,
      now: clock(),
    });
  } catch (error) {
    attempts.abort();
    throw authenticator.clientErrorFor(error);
  }
}

/**
 * Returns the primary's identity, and removes standbys that conflict with it from `backends`. The
 * query also sets `Backend.refusesReads`.
 */
async function identifyLogin(
  backends: (Backend | undefined)[],
  primary: NodeId,
  { state, slowStandbys }: EngineServices,
): Promise<LoginIdentity | undefined> {
  const responses = Promise.all(backends.map((each) => each && queryLoginIdentity(each, state)));
  const identities = await slowStandbys.awaitResponses(responses, backends, primary);
  for (const [node, identity] of identities.entries()) {
    if (!conflictsWithPrimary(identity, identities[primary])) continue;
    backends[node]?.close();
    backends[node] = undefined;
  }
  return identities[primary];
}
