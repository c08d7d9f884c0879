/** Applies `ServerTrust` to a login for which the server has requested no password. */
import { NotAccepting } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { notTrusted, type TrustRequest } from "../../auth/server_trust.ts";
import type { Authenticator, StartupRequest } from "../../auth/startup.ts";
import type { BackendLogin } from "../../server/backend.ts";
import { backendLoginOf } from "../../server/connection.ts";
import type { EngineServices } from "../engine_services.ts";

export type TrustedLogin = Omit<TrustRequest, "target"> & {
  readonly request: StartupRequest;
  readonly node: NodeId;
};

/** Undefined if the server trusts the client. */
function whyNotTrusted(
  engine: EngineServices,
  { request, node, ...rest }: TrustedLogin,
): Promise<string | undefined> {
  const { interfaces, resolve, runsIdentServer } = engine.auth.login;
  const target = {
    deps: engine.backendDeps,
    address: engine.addressOf(node),
    startup: request,
    interfaces,
    resolve,
    runsIdentServer,
    internalLogins: () => internalLoginsOf(engine, request.database),
  };
  return engine.auth.serverTrust.whyNotTrusted({ ...rest, target });
}

/** For a login during PAUSE, which must not use the pool's connections. */
export function isKnownAsTrusted(engine: EngineServices, login: TrustedLogin): Promise<boolean> {
  const withConnection = () => Promise.reject(new NotAccepting("the database is paused"));
  return whyNotTrusted(engine, { ...login, withConnection }).then(
    (reason) => reason === undefined,
    () => false,
  );
}

/** A client that the server does not trust must prove a password that pgpool knows. */
export async function requireTrustOrPassword(
  engine: EngineServices,
  authenticator: Authenticator,
  login: TrustedLogin,
  log: Log,
): Promise<void> {
  const reason = await whyNotTrusted(engine, login);
  if (reason === undefined) return;
  const { user } = login.request.client;
  if (!(await authenticator.hasStoredPassword())) throw notTrusted(user, reason);
  log.write("DEBUG1", `requesting the password of user "${user}": ${reason}`);
  await authenticator.authenticateLocally();
}

/** The users of pgpool.conf do not belong to a standalone server. */
function internalLoginsOf(
  { config, server, auth }: EngineServices,
  database: string,
): readonly BackendLogin[] {
  if (server !== undefined) return [];
  const { credentialOf, poolKey = () => undefined } = auth.login;
  const deps = { config: () => config, credentialOf, poolKey };
  return (["sr_check", "recovery"] as const)
    .map((prefix) => ({
      user: config[`${prefix}_user`],
      password: config[`${prefix}_password`],
      database: config[`${prefix}_database`] || database,
      applicationName: "pgpool",
      parameter: `${prefix}_user`,
    }))
    .filter(({ user }) => user !== "")
    .map((login) => backendLoginOf(deps, login));
}
