/**
 * Internal connections for health checks, queries and promotion. One timeout covers the whole
 * operation, because a server may accept a connection and then hang.
 */

import { setTimeout as delay } from "node:timers/promises";
import { BackendRefused } from "../../core/auth/client.ts";
import type { BackendSecret } from "../../core/auth/exchange.ts";
import {
  type Credential,
  decryptStoredPassword,
  md5HashOf,
  parseConfiguredPassword,
} from "../../core/auth/password.ts";
import type { PoolKey } from "../../core/auth/pool_key.ts";
import { AuthenticationFailed } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { hasPasswordSource } from "../../core/config/password_source.ts";
import type { Config } from "../../core/config/schema.ts";
import { resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf } from "../../core/wire/frame.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";
import { BackendTlsFailed } from "./backend_tls.ts";
import { pgpassLoginOf } from "./passwords/login.ts";
import { PasswordUnavailable } from "./passwords/unavailable.ts";

export type ProbeDeps = {
  readonly config: () => Config;
  readonly backendDeps: () => BackendDeps;
  readonly addressOf: (node: NodeId) => BackendAddress;
  /** The user's entry of pool_passwd. */
  readonly credentialOf: (user: string) => Credential | undefined;
  /** The key for AES passwords; undefined when there is none. */
  readonly poolKey: () => PoolKey | undefined;
  readonly log: Log;
};

/** Credentials for an internal connection. */
export type InternalLogin = {
  readonly user: string;
  /** The value in pgpool.conf. If it is empty the password is in pool_passwd. */
  readonly password: string;
  readonly database: string;
  readonly applicationName: string;
  /** The parameter that names the user, for messages. */
  readonly parameter: string;
};

type ConnectionOptions = {
  readonly timeoutMs: number;
  readonly signal: AbortSignal;
  /** `backend` replaces the login. After a success, `release` gets the open connection. */
  readonly reuse?: {
    readonly backend: Backend | undefined;
    readonly release: (backend: Backend) => void;
  };
};

/** Calls `run` on a temporary connection, subject to `signal` and `timeoutMs` (0 disables it). */
export async function withBackend<T>(
  deps: ProbeDeps,
  node: NodeId,
  login: InternalLogin,
  options: ConnectionOptions,
  run: (backend: Backend) => Promise<T>,
): Promise<T> {
  return await withServer(deps, deps.addressOf(node), login, options, async (backend) => {
    try {
      return await run(backend);
    } catch (error) {
      if (!isSerializableStandby(error)) throw error;
      await queryRows(backend, "SET default_transaction_isolation = 'read committed'");
      return await run(backend);
    }
  });
}

/** A standby whose default is SERIALIZABLE refuses the first query with this error, before it has any effect. */
export function isSerializableStandby(error: unknown): boolean {
  if (!(error instanceof BackendRefused)) return false;
  const message = decodeBackend(frameOf(error.response));
  const routine = message.kind === "ErrorResponse" ? errorField(message, "R") : undefined;
  return routine === "GetSerializableTransactionSnapshot";
}

/** Like `withBackend`, for any address, including another pgpool. */
export async function withServer<T>(
  deps: ProbeDeps,
  address: BackendAddress,
  login: InternalLogin,
  options: ConnectionOptions,
  run: (backend: Backend) => Promise<T>,
): Promise<T> {
  const { timeoutMs, reuse } = options;
  const timer = new AbortController();
  const timeout =
    timeoutMs > 0
      ? setTimeout(() => timer.abort(new ProbeTimeout(timeoutMs)), clampDelay(timeoutMs))
      : undefined;
  const signal = AbortSignal.any([options.signal, timer.signal]);
  try {
    const backend = reuse?.backend ?? (await openAs(deps, address, login, signal));
    const { promise: timedOut, reject } = Promise.withResolvers<never>();
    const abort = () => {
      reject(signal.reason);
      backend.conn.destroy();
    };
    signal.addEventListener("abort", abort, { once: true });
    if (signal.aborted) abort();
    try {
      // The timeout covers all of `run`, not only server responses.
      const result = await Promise.race([run(backend), timedOut]);
      if (reuse === undefined) backend.close();
      else reuse.release(backend);
      return result;
    } catch (error) {
      backend.close();
      throw signal.aborted ? signal.reason : error;
    } finally {
      signal.removeEventListener("abort", abort);
    }
  } catch (error) {
    const isLocal = error instanceof PasswordUnavailable || resourceErrorOf(error) !== undefined;
    throw timer.signal.aborted && !isLocal ? timer.signal.reason : error;
  } finally {
    clearTimeout(timeout);
  }
}

export class ProbeTimeout extends Error {
  override name = "TooSlow";

  constructor(timeoutMs: number) {
    super(`no response within ${timeoutMs} ms`);
  }
}

/** `settings` are parameters of the session, by name. */
export async function openAs(
  deps: ProbeDeps,
  address: BackendAddress,
  login: InternalLogin,
  signal: AbortSignal,
  settings: { readonly [name: string]: string } = {},
): Promise<Backend> {
  return await openBackend(
    deps.backendDeps(),
    address,
    backendLoginOf(deps, login, settings),
    signal,
  );
}

type SecretDeps = Pick<ProbeDeps, "config" | "credentialOf" | "poolKey">;

export function backendLoginOf(
  deps: SecretDeps,
  login: InternalLogin,
  settings: { readonly [name: string]: string } = {},
): BackendLogin {
  const { user, database, applicationName } = login;
  const parameters = new Map([
    ["application_name", applicationName],
    ["database", database],
    ["user", user],
    ...Object.entries(settings),
  ]);
  const startup = encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters });
  return { startup, user, secretFor: async () => secretOf(deps, login) };
}

/** The password that `login` would try first on this node. Undefined if pgpool has none, or only a hash. */
export async function clearPasswordOf(
  deps: ProbeDeps,
  node: NodeId,
  login: InternalLogin,
): Promise<string | undefined> {
  try {
    let secret: BackendSecret | undefined = secretOf(deps, login);
    if (secret.kind === "external") {
      const backendDeps = deps.backendDeps();
      const key = pgpassLoginOf(backendDeps, deps.addressOf(node), backendLoginOf(deps, login));
      const first = await backendDeps.passwordSource?.candidates(key).next();
      if (first?.value !== undefined) return first.value;
      secret = secret.fallback;
    }
    return secret?.kind === "clear" ? Buffer.from(secret.password).toString() : undefined;
  } catch (error) {
    if (error instanceof AuthenticationFailed || error instanceof PasswordUnavailable)
      return undefined;
    throw error;
  }
}

/** The configured password if any, else the password file or command, else pool_passwd. */
function secretOf(deps: SecretDeps, { user, password, parameter }: InternalLogin): BackendSecret {
  const credential =
    password === ""
      ? deps.credentialOf(user)
      : decryptStoredPassword(parseConfiguredPassword(password), deps.poolKey());
  const hash = credential && md5HashOf(credential, user);
  const hashed = hash === undefined ? undefined : ({ kind: "md5", hash } as const);
  const stored = credential?.kind === "clear" ? credential : hashed;
  if (password === "" && hasPasswordSource(deps.config()))
    return { kind: "external", fallback: stored };
  if (stored !== undefined) return stored;
  throw new AuthenticationFailed(`no password for ${parameter}`, {
    detail:
      credential?.kind === "undecryptable"
        ? `the password of user "${user}" cannot be decrypted: ${credential.why ?? "no matching key"}`
        : `user "${user}" has neither a usable password in pgpool.conf nor one in pool_passwd`,
  });
}

/** What a failed connection shows about the server. */
export type FailureKind =
  /** The connection was refused: no server listens there. */
  | "refused"
  /** The server is healthy but rejected the login. */
  | "alive"
  /** Unknown, because of local resource exhaustion. */
  | "unknown"
  /**
   * The server is starting, stopping, recovering or unreachable, timed out, or violated the
   * protocol.
   */
  | "failing";

export function classifyFailure(error: unknown): FailureKind {
  if (error instanceof BackendRefused) return isServerHealthy(error) ? "alive" : "failing";
  // The password is missing in pgpool, the authentication method is not supported, or TLS is misconfigured.
  if (error instanceof AuthenticationFailed) return "alive";
  if (resourceErrorOf(error) !== undefined) return "unknown";
  const cause = error instanceof Error ? error.cause : undefined;
  const { code } = (cause ?? {}) as { readonly code?: unknown };
  return code === "ECONNREFUSED" || code === "ENOENT" ? "refused" : "failing";
}

/**
 * SQLSTATEs of an unhealthy server: connection failure, insufficient resources (except configured
 * limits), shutdown or startup, and system, configuration file or internal errors.
 */
const failingCodes = /^(?:08|53[0-2]|57P|58|F0|XX)/;

/** True for errors such as a wrong password or a failing login trigger. */
const isServerHealthy = ({ code }: BackendRefused): boolean =>
  code !== undefined && !failingCodes.test(code);

/** The reason in one line. */
export function reasonOf(error: unknown): string {
  if (error instanceof BackendTlsFailed) return `${error.detail}. ${error.hint}`;
  const exhaustion = resourceErrorOf(error);
  if (exhaustion !== undefined) return exhaustion;
  const { message, detail } = (error ?? {}) as {
    readonly message?: string;
    readonly detail?: string;
  };
  return detail ?? message ?? String(error);
}

/** Resolves early if `signal` is aborted. */
export async function sleep(ms: number, signal: AbortSignal): Promise<void> {
  await delay(clampDelay(ms), undefined, { signal }).catch(() => {});
}

/** Whether the node has another address by now. */
export function hasAddressChanged(deps: ProbeDeps, before: BackendAddress): boolean {
  const { hostname, port } = deps.addressOf(before.id);
  return hostname !== before.hostname || port !== before.port;
}
