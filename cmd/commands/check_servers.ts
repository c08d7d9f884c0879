/** `pgpool check --connect` logs in to every server as the running pgpool's own checks do. */

import { randomBytes } from "node:crypto";
import { BackendRefused } from "../../core/auth/client.ts";
import { ScramKeyCache } from "../../core/auth/key_cache.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import {
  type AuthQuerySpec,
  authEntryOf,
  authQuerySpecOf,
  hasAuthUser,
} from "../../core/config/auth_query.ts";
import type { ConfigMessage } from "../../core/config/conf_file.ts";
import type { Loaded } from "../../core/config/load.ts";
import { findLoginBlocker } from "../../core/config/login_blocker.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { DatabaseEntry } from "../../core/config/pools/pools_file.ts";
import { serverOf } from "../../core/config/pools/resolve.ts";
import { type BackendConfig, type Config, isUsed } from "../../core/config/schema.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import { describeFault } from "../../core/failover/diagnosis/faults.ts";
import { FOREIGN_SERVER_HINT } from "../../core/failover/servers/foreign_server.ts";
import { hintFor } from "../../proxy/auth/auth_query.ts";
import { applyRoleSearchPath } from "../../proxy/auth/search_path.ts";
import { surveyServers } from "../../proxy/failover/servers/survey.ts";
import { nodeAddress, standaloneAddress } from "../../proxy/server/address.ts";
import type { BackendAddress, BackendAuthMethod, BackendDeps } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import { BackendTlsFailed } from "../../proxy/server/backend_tls.ts";
import {
  classifyFailure,
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withBackend,
  withServer,
} from "../../proxy/server/connection.ts";
import { PasswordSource } from "../../proxy/server/passwords/source.ts";
import { nodeTransport } from "../../proxy/transport/node.ts";
import { readHbaFile } from "../server/auth/hba_file.ts";
import { readTlsFiles } from "../server/auth/tls_files.ts";
import { discoverServers } from "../server/member_source.ts";
import { checkEtcd, etcdOf } from "../server/watchdog/connections.ts";
import { type Finding, MessageList, openPasswordFile, type ServerFiles } from "./check.ts";
import { checkFailover } from "./check_failover.ts";

/** Applies even if connect_timeout is longer or 0. */
const MAX_LOGIN_TIMEOUT_MS = 10_000;

/** For each server: whether pgpool can log in, and whether it is a primary. A failed login is an ERROR. */
export async function checkServers(
  loaded: Pick<Loaded, "config" | "settings">,
  files: ServerFiles,
): Promise<readonly ConfigMessage[]> {
  const { config, error } = await tryDiscoverServers(loaded, files);
  if (error !== undefined) return [error];
  const deps = createProbeDeps(config, files);
  const [logins, foreign, failover] = await Promise.all([
    checkLogins(deps, files),
    checkForeignServers(deps),
    checkFailover(deps),
  ]);
  return [...logins, ...foreign, ...failover.map(messageOf)];
}

/** An ERROR for each server that does not replicate the primary. Unreachable servers are left out. */
export async function checkForeignServers(deps: ProbeDeps): Promise<readonly Finding[]> {
  const { backends, backend_clustering_mode: mode, sr_check_user: user } = deps.config();
  if (mode !== "streaming_replication" || user === "" || backends.filter(isUsed).length < 2)
    return [];
  const { foreign } = await surveyServers(deps, new AbortController().signal);
  return [...foreign].map(([node, reason]) => ({
    severity: "ERROR",
    ...describeFault({ kind: "foreign", name: backendName(deps.addressOf(node)), reason }),
    hint: FOREIGN_SERVER_HINT,
  }));
}

/** Never an ERROR, because pgpool can serve clients without a working failover. */
const messageOf = ({ impact, message, fix }: Advice): ConfigMessage => ({
  severity: impact === "note" ? "LOG" : "WARNING",
  message,
  ...(fix !== "" && { hint: fix }),
});

/** Tests every internal login, and checks that clients can authenticate. */
export async function checkLogins(
  deps: ProbeDeps,
  files: ServerFiles,
): Promise<readonly Finding[]> {
  const config = deps.config();
  const backends = config.backends.filter(isUsed);
  const serverMethods: BackendAuthMethod[] = [];
  const checks = backends.flatMap((backend) => [
    ...loginsOf(config, backend).map((login) => checkLogin(deps, backend, login, serverMethods)),
    ...authQueriesOf(config).map((spec) => checkAuthQuery(deps, deps.addressOf(backend.id), spec)),
  ]);
  checks.push(...checkStandaloneServers(deps));
  const found = [...(await Promise.all(checks)), ...checkClientLogin(config, files, serverMethods)];
  if (!config.use_watchdog || config.wd_store !== "etcd") return found;
  const pathOf = (name: string) => resolvePath(directoryOf(files.configFile), name);
  const etcd = await checkEtcd(etcdOf(config, pathOf));
  return [...found, ...etcd.map((message): Finding => ({ ...message, impact: "failover" }))];
}

function checkClientLogin(
  config: Config,
  files: ServerFiles,
  serverMethods: readonly BackendAuthMethod[],
): readonly ConfigMessage[] {
  if (config.pgbouncer !== undefined) return []; // the findings are about pool_hba.conf and pool_passwd
  const machine = { tlsEnabled: config.ssl, canLookUpRoles: hasAuthUser(config) };
  const hbaFile = config.enable_pool_hba ? files.hbaFile : undefined;
  const obstacle = findLoginBlocker(config, {
    rules: hbaFile === undefined ? undefined : readHbaFile(hbaFile, machine).rules.rules,
    hasPasswords: openPasswordFile(config, files, new MessageList()).hasUsableEntry,
    serverMethods,
  });
  return obstacle === undefined ? [] : [obstacle];
}

type NamedServer = Pick<BackendAddress, "hostname" | "port" | "isStandalone"> & {
  readonly id: number;
};

export const backendName = ({ id, hostname, port, isStandalone }: NamedServer): string =>
  isStandalone ? `server ${hostname}:${port}` : `backend ${id} (${hostname}:${port})`;

/** Adds the discovered servers. On failure, returns the original configuration and the error. */
export async function tryDiscoverServers(
  loaded: Pick<Loaded, "config" | "settings">,
  { configFile }: ServerFiles,
): Promise<{ readonly config: Config; readonly error?: ConfigMessage }> {
  const { config } = loaded;
  const pathOf = (name: string) => resolvePath(directoryOf(configFile), name);
  try {
    return { config: await discoverServers(loaded, pathOf) };
  } catch (error) {
    const message = `could not discover the servers (cluster_source = ${config.cluster_source})`;
    const hint = `Check ${config.cluster_source === "dns" ? "dns_name" : "patroni_endpoints"}.`;
    return { config, error: { severity: "ERROR", message, detail: reasonOf(error), hint } };
  }
}

/** The distinct password queries: `auth_query` and its overrides in pools_file. */
function authQueriesOf(config: Config): readonly AuthQuerySpec[] {
  if (config.pools === undefined)
    return authQueriesOfEntries(config, [config.sr_check_database || "postgres"]);
  const names = [...config.pools.databases]
    .filter(([name, entry]) => !serverOf(config, authEntryOf(config, name) ?? entry))
    .map(([name]) => name);
  return authQueriesOfEntries(config, names);
}

/** One database per query, since thousands of logins would overload the server. */
function authQueriesOfEntries(config: Config, names: readonly string[]): readonly AuthQuerySpec[] {
  const database = config.sr_check_database || "postgres";
  const specs = names
    .flatMap((name) => authQuerySpecOf(config, name) ?? [])
    .map((spec) => (spec.database === "*" ? { ...spec, database } : spec));
  return [...new Map(specs.map((spec) => [`${spec.user}\0${spec.sql}`, spec])).values()];
}

/** Each host of the pools file that is outside the cluster. */
function checkStandaloneServers(deps: ProbeDeps): readonly Promise<Finding>[] {
  const config = deps.config();
  const servers = new Map<string, { address: BackendAddress; names: string[] }>();
  const add = (entry: DatabaseEntry, ...names: readonly string[]) => {
    const server = serverOf(config, entry);
    if (server === undefined) return;
    for (const hostname of server.hosts) {
      const address = { ...standaloneAddress(config, server), hostname };
      const key = `${hostname}:${server.port} ${address.tlsProfile}`;
      if (!servers.has(key)) servers.set(key, { address, names: [] });
      servers.get(key)?.names.push(...names);
    }
  };
  for (const [name, entry] of config.pools?.databases ?? []) {
    add(entry);
    add(authEntryOf(config, name) ?? entry, name);
  }
  return [...servers.values()].flatMap(({ address, names }) => {
    const queries = authQueriesOfEntries(config, names);
    if (queries.length === 0) return [checkReachable(deps, address)];
    return queries.map((authQuery) => checkAuthQuery(deps, address, authQuery));
  });
}

/** Sends no credentials: a server that rejects the empty user name has passed the TLS checks. */
async function checkReachable(deps: ProbeDeps, address: BackendAddress): Promise<Finding> {
  const login = { ...srCheckLogin(deps.config()), user: "", password: "" };
  try {
    await withServer(deps, address, login, timeoutOf(address), async () => {});
  } catch (error) {
    if (isConnectionFailure(error)) return loginFailure(address, login, error);
  }
  return { severity: "LOG", message: `${backendName(address)} is reachable` };
}

/** Runs auth_query for the password of auth_user itself, which every server must return. */
async function checkAuthQuery(
  deps: ProbeDeps,
  backend: BackendAddress,
  authQuery: AuthQuerySpec,
): Promise<Finding> {
  const { user, sql, database } = authQuery;
  const where = `${backendName(backend)} for auth_user "${user}" in database "${database}"`;
  const login: InternalLogin = {
    ...{ user, database, applicationName: "pgpool", parameter: "auth_user" },
    password: deps.config().auth_password,
  };
  try {
    const target = { ...deps, addressOf: () => backend };
    const rows = await withBackend(target, backend.id, login, timeoutOf(backend), async (open) => {
      await applyRoleSearchPath(open, sql);
      return await queryRows(open, sql, undefined, [user]);
    });
    if (rows[0]?.[0] === user && rows[0].length > 1)
      return { severity: "LOG", message: `auth_query succeeded on ${where}` };
    // A lookup function may exclude privileged roles on purpose, so this proves no outage.
    return {
      severity: "ERROR",
      impact: "configuration",
      message: `auth_query returned no password on ${where}`,
      hint: "The query must return the name and the password of the user in $1.",
    };
  } catch (error) {
    if (isConnectionFailure(error)) return loginFailure(backend, login, error);
    const fix =
      hintFor(error, authQuery) ?? "Check auth_user, auth_password, auth_dbname and auth_query";
    return {
      severity: "ERROR",
      message: `auth_query failed on ${where}`,
      detail: reasonOf(error),
      hint: `${fix}. On a managed service that hides pg_authid, use pool_passwd instead of auth_user.`,
    };
  }
}

const timeoutOf = ({ connectTimeoutMs }: BackendAddress) => ({
  timeoutMs: Math.min(connectTimeoutMs || MAX_LOGIN_TIMEOUT_MS, MAX_LOGIN_TIMEOUT_MS),
  signal: new AbortController().signal,
});

export function createProbeDeps(config: Config, files: ServerFiles): ProbeDeps {
  const pathOf = (name: string) =>
    name === "" ? "" : resolvePath(directoryOf(files.configFile), name);
  const log = new MessageList(); // `checkFiles` has reported these messages
  const passwords = openPasswordFile(config, files, log);
  // With backend_sslmode, only clients need ssl_cert and ssl_key, which may not exist yet.
  const tls = readTlsFiles({ ...config, ssl: config.ssl && !config.backend_sslmode }, pathOf);
  const backendDeps: BackendDeps = {
    transport: nodeTransport,
    passwordSource: new PasswordSource(() => config, pathOf, log),
    tls: tls?.backendTls,
    tlsProfiles: tls?.tlsProfiles,
    scramKeys: new ScramKeyCache({ blindingKey: randomBytes(32) }),
    defaultSocketDir: "/tmp",
  };
  return {
    config: () => config,
    backendDeps: () => backendDeps,
    addressOf: (id) => nodeAddress(config, id),
    credentialOf: (user) => passwords.credentialOf(user),
    poolKey: () => passwords.key,
    log,
  };
}

export const srCheckLogin = (config: Config): InternalLogin => ({
  user: config.sr_check_user,
  password: config.sr_check_password,
  database: config.sr_check_database,
  applicationName: "pgpool",
  parameter: "sr_check_user",
});

/** The configured logins of the streaming replication check and the health check. */
function loginsOf(config: Config, backend: BackendConfig): readonly InternalLogin[] {
  const replication = srCheckLogin(config);
  const health: InternalLogin = {
    user: backend.health_check_user,
    password: backend.health_check_password,
    database: backend.health_check_database,
    applicationName: "pgpool",
    parameter: "health_check_user",
  };
  const logins = [replication, health].filter(({ user }) => user !== "");
  return logins.length === 0 ? [replication] : logins;
}

/** Appends the authentication method that the server required to `serverMethods`. */
async function checkLogin(
  deps: ProbeDeps,
  backend: BackendConfig,
  login: InternalLogin,
  serverMethods: BackendAuthMethod[],
): Promise<Finding> {
  const address = deps.addressOf(backend.id);
  // Raw mode has no primary to detect, so it needs no sr_check_user.
  if (login.user === "" && deps.config().backend_clustering_mode === "raw")
    return await checkReachable(deps, address);
  try {
    const [row] = await withBackend(deps, backend.id, login, timeoutOf(address), (open) => {
      serverMethods.push(open.demand);
      return queryRows(open, "SELECT pg_catalog.pg_is_in_recovery()");
    });
    const role = row?.[0] === "t" ? "standby" : "primary";
    const message = `${backendName(backend)} is a ${role}; login of ${login.parameter} "${login.user}" succeeded`;
    return { severity: "LOG", message };
  } catch (error) {
    const failure = loginFailure(backend, login, error);
    if (login.parameter !== "health_check_user") return failure;
    return { ...failure, impact: backend.health_check_period > 0 ? "failover" : "configuration" };
  }
}

const isConnectionFailure = (error: unknown): boolean =>
  classifyFailure(error) !== "alive" || error instanceof BackendTlsFailed;

export function loginFailure(
  backend: NamedServer,
  login: InternalLogin,
  error: unknown,
): ConfigMessage {
  const server = backendName(backend);
  if (isConnectionFailure(error)) {
    return {
      severity: "ERROR",
      message: `could not connect to ${server}`,
      detail: reasonOf(error),
      hint:
        (error instanceof PgpoolError ? error.hint : undefined) ??
        "Check that the server is running, and check its host name and port.",
    };
  }
  if (login.user === "") {
    return {
      severity: "WARNING",
      message: `${server} is reachable, but sr_check_user is not set`,
      hint: "Set it to a role that can log in. pgpool needs it to detect the primary.",
    };
  }
  return {
    severity: "ERROR",
    message: `login of ${login.parameter} "${login.user}" failed on ${server}`,
    detail: reasonOf(error),
    hint: isServerFull(error)
      ? "The server has no free connection. As a superuser, look for lock waits and idle sessions in pg_stat_activity."
      : `Check the password, the server's pg_hba.conf, and access to database "${login.database}".`,
  };
}

/** SQLSTATE too_many_connections. */
export const isServerFull = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === "53300";
