/**
 * Server logins for users whom pgpool admits without a credential (`require_server_trust`). A server
 * sends the same AuthenticationOk for `trust` as for `cert`, `peer` and `ident`, but those three
 * authenticate pgpool and not its client.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import { decodeStartup } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { resolveTls } from "./address.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";
import { noPassword } from "./login_refused.ts";
import { isPublicSocket, osUserName, runsIdentServer } from "./own_identity.ts";

const QUERY_TIMEOUT_MS = 10_000;
/** The first version with SYSTEM_USER, which is NULL after `trust`. */
const SYSTEM_USER_MAJOR = 16;
/** Must not exist. The name explains the error in the server's log. */
const PROBE_ROLE = "pgpool_trust_probe";

/** Like `openBackend`, but refuses a login that succeeds only because of pgpool's own identity. */
export async function openAnonymously(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal: AbortSignal,
): Promise<Backend> {
  const anonymous = withoutCertificate(deps, address);
  const backend = await openBackend(anonymous, address, login, signal);
  if (backend.demand !== "trust") return backend;
  const close = () => backend.close();
  signal.addEventListener("abort", close);
  try {
    const probe = () => trustsUnknownRoles(anonymous, address, login, signal);
    const reason = await whyNotTrusted(backend, login, probe);
    if (reason !== undefined) throw notTrusted(login.user, reason);
    return backend;
  } catch (error) {
    close();
    signal.throwIfAborted();
    throw error;
  } finally {
    signal.removeEventListener("abort", close);
  }
}

function withoutCertificate(deps: BackendDeps, address: BackendAddress): BackendDeps {
  const own = resolveTls(deps, address);
  if (own?.cert === undefined) return deps;
  const tls = { ...own, cert: undefined, key: undefined };
  return { ...deps, tls, tlsProfiles: new Map([[address.tlsProfile, tls]]) };
}

async function whyNotTrusted(
  backend: Backend,
  login: BackendLogin,
  probe: () => Promise<boolean>,
): Promise<string | undefined> {
  const { target } = backend;
  if (target.kind === "unix" && !(await isPublicSocket(target.path)))
    return "the server's socket is not accessible to all operating system users";
  if (target.kind === "tcp" && !(await runsIdentServer())) return undefined;
  const method = target.kind === "unix" ? "peer" : "ident";
  // A physical replication connection accepts no SQL.
  const isTrust = login.isReplication === true ? undefined : await reportsTrust(backend);
  if (isTrust !== undefined)
    return isTrust ? undefined : `the server uses ${method} authentication`;
  // A rule for this role alone can precede the one that the probe finds.
  const mayBeIdentity = login.user === (await osUserName()) || !(await probe());
  return mayBeIdentity ? `the server may use ${method} authentication` : undefined;
}

/** Undefined if the server does not tell this role. */
async function reportsTrust(backend: Backend): Promise<boolean | undefined> {
  const ask = async (sql: string) =>
    (await queryRows(backend, `${QUERY_SETUP}; ${sql}`, QUERY_TIMEOUT_MS))[0]?.[0];
  if (backend.major >= SYSTEM_USER_MAJOR) return (await ask("SELECT SYSTEM_USER IS NULL")) === "t";
  if ((await ask("SELECT rolsuper FROM pg_roles WHERE rolname = session_user")) !== "t")
    return undefined;
  return ((await ask(FIRST_RULE_SQL)) ?? "trust") === "trust";
}

/** The client chooses the startup settings, and a standby rejects SERIALIZABLE. */
const QUERY_SETUP =
  "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL search_path = pg_catalog, pg_temp";

/** The first rule that is either `trust` and certainly matches, or `peer` or `ident` and may match. */
const FIRST_RULE_SQL = `SELECT auth_method FROM pg_hba_file_rules,
  LATERAL (SELECT database && ARRAY['all', current_database()::text] AS has_database,
                  user_name && ARRAY['all', session_user::text] AS has_user) AS named
  WHERE (type = 'local') = (inet_client_addr() IS NULL) AND CASE
    WHEN auth_method = 'trust' THEN type = 'local' AND has_database AND has_user
    WHEN auth_method IN ('peer', 'ident') THEN
      (has_database OR database && '{sameuser,samerole,samegroup}')
      AND (has_user OR '+' IN (SELECT left(unnest(user_name), 1)))
    END
  ORDER BY line_number LIMIT 1`;

/** Only `trust` lets a login proceed far enough to find that its role does not exist. */
async function trustsUnknownRoles(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal: AbortSignal,
): Promise<boolean> {
  const packet = decodeStartup(login.startup);
  if (packet.kind !== "StartupMessage") return false;
  const parameters = new Map(packet.parameters)
    .set("database", packet.parameters.get("database") || login.user)
    .set("user", PROBE_ROLE);
  const startup = encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters });
  const probe = { startup, user: PROBE_ROLE, secretFor: () => Promise.reject(noPassword()) };
  try {
    (await openBackend(deps, address, probe, signal)).close();
    return false;
  } catch (error) {
    if (!(error instanceof BackendRefused)) return false;
    if (error.isTemporary) throw error;
    return error.routine === "InitializeSessionUserId";
  }
}

function notTrusted(user: string, reason: string): BackendRefused {
  const message = `user "${user}" cannot log in through pgpool without a password: ${reason}`;
  const hint =
    "Start pgpool with a password for clients in PGPASSWORD, or set one in pool_passwd and use scram-sha-256 in pool_hba.conf.";
  const response = errorResponse({ severity: "FATAL", code: "28000", message, hint });
  return new BackendRefused("backend authentication failed", message, response);
}
