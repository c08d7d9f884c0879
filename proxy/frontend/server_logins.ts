/** Opens a client's connections to all servers. */

import { NotAccepting } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { isLive, type NodeId, primaryOrMain, replicates } from "../../core/base/state.ts";
import { PasswordUnchecked } from "../auth/auth_query.ts";
import { LogIn, type StartupRequest } from "../auth/startup.ts";
import type { Backend } from "../backend/backend.ts";
import { rowOf } from "../pool/kept_access.ts";
import { openNode } from "../pool/open_node.ts";
import { Opening, openEverywhere } from "../pool/opening.ts";
import { BackendSet } from "../pool/pool.ts";
import type { Channel } from "../transport/channel.ts";
import { leaveDescriptor } from "../util/own_lack.ts";
import type { EngineServices, LoginServices } from "./engine_services.ts";
import { allNodesDown } from "./session_start.ts";

const neverPooled = new Set(["template0", "template1", "postgres", "regression"]);

/**
 * Authenticates by pool_hba.conf. Reports a server that auth_user cannot reach to the control
 * plane, because the login fails before `openNode` could.
 */
export async function beginLogIn(
  { login, control }: LoginServices,
  channel: Channel,
  request: StartupRequest,
): Promise<LogIn> {
  try {
    return await LogIn.begin(login, channel, request);
  } catch (error) {
    if (error instanceof PasswordUnchecked && error.unreachable !== undefined)
      control.lost(error.unreachable, "error", "auth_user could not connect");
    throw error;
  }
}

export async function openSet(
  logIn: LogIn,
  request: StartupRequest,
  engine: EngineServices,
  log: Log,
  signal: AbortSignal,
): Promise<BackendSet> {
  const { state, config, clock, slowStandbys, steadyClock, keptAccess } = engine;
  const since = steadyClock();
  const needed = primaryOrMain(state);
  if (needed === undefined) throw allNodesDown();
  const alone = request.replication || state.mode === "raw";
  if (alone || state.nodes.length === 1) logIn.letServerAsk();
  const login = {
    startup: request.packet,
    user: request.user,
    isReplication: request.replication,
    secretFor: logIn.secretFor.bind(logIn),
  };
  const opening = new Opening(signal, (node, given) => openNode(engine, log, node, login, given));
  try {
    const first = opening.begin(needed);
    for (const { id } of alone ? [] : state.nodes.filter(isLive)) {
      if (id !== needed && !slowStandbys.isDoubtful(id)) void opening.begin(id);
    }
    const { demand } = await first;
    if (replicates(state)) await openEverywhere(opening, engine, signal);
    else if (opening.pending.size > 0) await slowStandbys.for(opening, () => !logIn.isAsking);
    // A reader endpoint without servers stays attached, and a set can be pooled only if it may lack that node.
    if (config.backends[needed]?.flag.alwaysPrimary) {
      for (const [node, failure] of opening.failures)
        if (failure instanceof NotAccepting) slowStandbys.doubt(node);
    }
    const backends = opening.opened;
    logIn.conclude(backends.flatMap((each) => each?.demand ?? []));
    const secret = await logIn.secretGiven(demand);
    leaveDescriptor();
    const mayKeep =
      config.connection_cache &&
      !request.replication &&
      !neverPooled.has(request.database) &&
      // Otherwise only the server could check the next client's password.
      (demand === "trust" || secret !== undefined);
    const hasSamePassword = engine.login.serverPasswords?.checkOf(request, secret);
    const inTime = <T>(answers: Promise<T>) =>
      replicates(state) ? answers : slowStandbys.forAnswers(answers, backends, needed);
    const openedAs = mayKeep
      ? await inTime(keptAccess.note(backends, { node: needed, since, demand, hasSamePassword }))
      : undefined;
    const hasReaders = state.mode === "streaming_replication" && config.load_balance_mode;
    if (!mayKeep && hasReaders) await inTime(findRefusals(backends, needed));
    return new BackendSet({
      identity: request,
      backends,
      demand,
      secret,
      openedAs: openedAs?.hasLoginTrigger === true ? undefined : openedAs,
      now: clock(),
    });
  } catch (error) {
    opening.abandon();
    throw logIn.toldOf(error);
  }
}

/**
 * Sets `Backend.refusesReads`, as `AccessValidator` does for poolable connections. Queries the
 * primary first, so unaffected logins never wait for a hung standby.
 */
async function findRefusals(
  backends: readonly (Backend | undefined)[],
  primary: NodeId,
): Promise<void> {
  const main = backends[primary];
  const standbys = backends.filter((each): each is Backend => each !== undefined && each !== main);
  if (main === undefined || standbys.length === 0) return;
  const [level] = (await rowOf(main, "SHOW default_transaction_isolation")) ?? [];
  if (level === "serializable") await Promise.all(standbys.map((each) => rowOf(each, "SELECT 1")));
}
