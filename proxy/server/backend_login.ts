/** Opens server connections: socket, TLS and login. */

import {
  BackendRefused,
  ChannelBindingUnavailable,
  loginToBackend,
} from "../../core/auth/client.ts";
import { type BackendSecret, runExchange } from "../../core/auth/exchange.ts";
import { VerifierMismatch } from "../../core/auth/scram.ts";
import { AuthenticationFailed, BackendUnavailable, PgpoolError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { isDnsFailure, resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { backendBodySizeMax, type Frame } from "../../core/wire/frame.ts";
import { Channel, ChannelClosed, HandshakeFailed } from "../transport/channel.ts";
import type { Conn, ConnectTarget } from "../transport/conn.ts";
import type { BackendTls } from "../transport/handshake.ts";
import { isTlsOptional } from "../transport/handshake.ts";
import { resolveTls } from "./address.ts";
import {
  Backend,
  type BackendAddress,
  type BackendDeps,
  type BackendLogin,
  type LoginResponse,
} from "./backend.ts";
import { BackendTlsFailed, handshakeRejection, negotiateTls } from "./backend_tls.ts";
import { noPassword } from "./login_refused.ts";
import { withExternalPassword } from "./passwords/login.ts";
import { resetFallbackWarning, warnOfFallback } from "./plaintext_fallback.ts";
import { isFullSendBuffer } from "./send_buffer.ts";

/** Limit on notices during login. */
const noticeCountMax = 64;

/**
 * Connects, negotiates TLS, logs in, and reads up to ReadyForQuery. Rejects with `BackendRefused` when the
 * server refuses the login, `BackendTlsFailed` on a TLS mismatch, and `BackendUnavailable` when it cannot be
 * reached.
 */
export function openBackend(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal?: AbortSignal,
): Promise<Backend> {
  const { hostList, connectTimeoutMs } = address;
  if (hostList === undefined) return openHost(deps, address, login, signal);
  return hostList.open(
    (hostname, hostSignal, awaitSecret) => {
      const secretFor: BackendLogin["secretFor"] = (method) =>
        awaitSecret(() => login.secretFor(method));
      return openHost(deps, { ...address, hostname }, { ...login, secretFor }, hostSignal);
    },
    connectTimeoutMs,
    signal,
  );
}

async function openHost(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal?: AbortSignal,
): Promise<Backend> {
  let secret: BackendSecret | undefined;
  const secretFor: BackendLogin["secretFor"] = async (demand) => {
    secret = await login.secretFor(demand);
    return secret;
  };
  const open = (resolved: BackendLogin) => openWithTlsFallback(deps, address, resolved, signal);
  const backend = await withExternalPassword(deps, address, { ...login, secretFor }, signal, open);
  if (secret?.kind !== "client") backend.login = reusableLogin(login, secret);
  return backend;
}

/** A login that no longer depends on its client. */
const reusableLogin = (
  { startup, user, isReplication = false }: BackendLogin,
  secret: BackendSecret | undefined,
): BackendLogin => ({
  startup,
  user,
  isReplication,
  secretFor: () => (secret ? Promise.resolve(secret) : Promise.reject(noPassword())),
});

async function openWithTlsFallback(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal?: AbortSignal,
): Promise<Backend> {
  const tls = resolveTls(deps, address);
  const first: Attempt = { tls: tls?.mode === "allow" ? undefined : tls };
  try {
    const backend = await attemptLogin(deps, address, login, first, signal);
    if (deps.log && backend.conn.tls) resetFallbackWarning(deps.log, address);
    return backend;
  } catch (error) {
    if (!first.mayFallBack || (tls?.mode !== "allow" && tls?.mode !== "prefer")) throw error;
    const second: Attempt = { tls: tls.mode === "allow" ? tls : undefined };
    const backend = await attemptLogin(deps, address, login, second, signal).catch(
      (fallbackError) => {
        // If both are rejected, the TLS attempt's error says more than "no encryption".
        const isFirstBetter =
          first.tls && second.mayFallBack && error instanceof AuthenticationFailed;
        throw isFirstBetter ? error : fallbackError;
      },
    );
    // A rejection by pg_hba.conf is the server's choice, not a failed handshake.
    if (deps.log && first.tls && !(error instanceof BackendRefused))
      warnOfFallback(deps.log, address, error);
    return backend;
  }
}

type Attempt = {
  readonly tls: BackendTls | undefined;
  /** Set on failure: the server may accept the opposite choice of TLS. */
  mayFallBack?: boolean;
};

async function attemptLogin(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  attempt: Attempt,
  signal: AbortSignal | undefined,
): Promise<Backend> {
  const { tls } = attempt;
  let isAuthenticating = false;
  const secretFor: BackendLogin["secretFor"] = (demand) => {
    isAuthenticating = true;
    return login.secretFor(demand);
  };
  const target = targetOf(address, deps.defaultSocketDir);
  const conn = await connect(deps, address, target, signal);
  const channel = new Channel(conn, { bodySizeMax: backendBodySizeMax });
  const abort = () => channel.abort(signal?.reason as Error);
  signal?.addEventListener("abort", abort, { once: true });
  if (signal?.aborted) abort();
  const timed = loginTimer(address, channel);
  try {
    if (tls !== undefined) await timed(negotiateTls(channel, tls, address, deps.log));
    channel.conn.send(login.startup);
    const { authMethod, forwarded } = await authenticate(deps, address, channel, timed, {
      ...login,
      secretFor,
    });
    const loginResponse = await timed(readLoginResponse(channel, address.id, forwarded));
    const backend = new Backend({
      node: address.id,
      conn,
      target,
      address,
      demand: authMethod,
      loginResponse,
    });
    backend.onUnsolicited(channel.takeRest()[0]);
    // detect a disconnect while logins to other nodes are still in progress
    channel.handOver(backend);
    conn.coalesce?.(isFullSendBuffer);
    return backend;
  } catch (error) {
    // A client's password exchange cannot be replayed on a second connection.
    attempt.mayFallBack = !isAuthenticating && dependsOnTls(error, conn, tls);
    conn.destroy();
    if (error instanceof VerifierMismatch) {
      const { hostname, port } = address;
      const server = `server ${address.id} (${hostname}:${port})`;
      throw new VerifierMismatch({ server, user: login.user });
    }
    if (error instanceof ChannelBindingUnavailable) {
      const { message, hint = "" } = error;
      throw new BackendTlsFailed(address, "channel binding is required", message, hint);
    }
    if (error instanceof PgpoolError) throw error;
    throw (tls && handshakeRejection(error, channel, tls, address)) ?? unavailable(address, error);
  } finally {
    signal?.removeEventListener("abort", abort);
  }
}

type LoginTimer = <T>(serverResponse: Promise<T>) => Promise<T>;

/** Counts only waits for the server, so that a slow client cannot cause a failover. */
function loginTimer(address: BackendAddress, channel: Channel): LoginTimer {
  if (!address.loginTimeoutMs) return (response) => response;
  let remainingMs = address.loginTimeoutMs;
  const timeOut = () => channel.abort(unavailable(address, new Error("login timed out")));
  return (response) => {
    const startedAt = performance.now();
    const timer = setTimeout(timeOut, Math.max(0, remainingMs));
    return response.finally(() => {
      clearTimeout(timer);
      remainingMs -= performance.now() - startedAt;
    });
  };
}

/** A failed handshake or a pg_hba.conf rejection. A bad server certificate never downgrades to plaintext. */
function dependsOnTls(error: unknown, conn: Conn, requested: BackendTls | undefined): boolean {
  const isEncrypted = conn.tls !== undefined;
  if (error instanceof ChannelClosed) return isEncrypted || error instanceof HandshakeFailed;
  const wasDeclined = requested !== undefined && !isEncrypted;
  return error instanceof BackendRefused && error.code === INVALID_AUTHORIZATION && !wasDeclined;
}

function targetOf(address: BackendAddress, defaultSocketDir: string): ConnectTarget {
  const { hostname, port } = address;
  if (hostname !== "" && !hostname.startsWith("/")) return { kind: "tcp", host: hostname, port };
  const dir = hostname === "" ? defaultSocketDir : hostname;
  return { kind: "unix", path: `${dir}/.s.PGSQL.${port}` };
}

async function connect(
  deps: BackendDeps,
  address: BackendAddress,
  target: ConnectTarget,
  signal: AbortSignal | undefined,
  timeoutMs = address.connectTimeoutMs,
): Promise<Conn> {
  try {
    return await deps.transport.connect(target, { timeoutMs, signal });
  } catch (error) {
    throw unavailable(address, error);
  }
}

function unavailable(address: BackendAddress, cause: unknown): BackendUnavailable {
  const reason = cause instanceof Error ? cause.message : String(cause);
  return new BackendUnavailable(`failed to create a backend ${address.id} connection`, {
    detail: `host "${address.hostname}" port ${address.port}: ${reason}`,
    cause,
  });
}

function authenticate(
  deps: BackendDeps,
  address: BackendAddress,
  channel: Channel,
  timed: LoginTimer,
  login: BackendLogin,
) {
  const { tls } = channel.conn;
  const binding = resolveTls(deps, address)?.channelBinding;
  const dialogue = loginToBackend({
    user: login.user,
    scramNonce: randomNonce(),
    requiresChannelBinding: binding === "require",
    get endPoint() {
      return binding === "disable" ? undefined : tls?.endPoint;
    },
  });
  return runExchange(dialogue, {
    send: (bytes) => void channel.conn.send(bytes),
    receive: () => timed(channel.frame()),
    derive: (work) => deps.scramKeys.keysOf(work),
    secretFor: (request) => login.secretFor(request),
  });
}

function randomNonce(): string {
  return Buffer.from(crypto.getRandomValues(new Uint8Array(18))).toString("base64");
}

export function refused(
  frame: Frame,
  what = "authentication failed, backend node replied with an error",
): BackendRefused {
  const message = decodeBackend(frame);
  const text = message.kind === "ErrorResponse" ? errorField(message, "M") : undefined;
  return new BackendRefused(what, text ?? "", frame.raw.slice());
}

async function readLoginResponse(
  channel: Channel,
  node: NodeId,
  relayed: readonly Uint8Array[],
): Promise<LoginResponse> {
  const negotiated = relayed.find((frame) => frame[0] === BACKEND.NegotiateProtocolVersion);
  const notices = relayed.filter((frame) => frame[0] === BACKEND.NoticeResponse);
  const parameters = new Map<string, Uint8Array>();
  let processId = 0;
  let secretKey: Uint8Array = new Uint8Array(0);
  for (;;) {
    const frame = await channel.frame();
    const message = decodeBackend(frame);
    switch (message.kind) {
      case "ParameterStatus":
        parameters.set(message.name, frame.raw.slice());
        break;
      case "BackendKeyData":
        processId = message.processId;
        secretKey = message.secretKey.slice();
        break;
      case "ErrorResponse":
        throw refused(frame);
      case "ReadyForQuery":
        return { processId, secretKey, parameters, negotiated, notices };
      case "NoticeResponse":
        if (notices.length >= noticeCountMax) throw unexpectedAtLogin(node, message.kind);
        notices.push(frame.raw.slice());
        break;
      default:
        throw unexpectedAtLogin(node, message.kind);
    }
  }
}

const unexpectedAtLogin = (node: NodeId, kind: string): BackendUnavailable =>
  new BackendUnavailable("unexpected message from backend during login", {
    detail: `node ${node} sent ${kind}`,
  });

/**
 * Probes a server without completing a login. A password request or login rejection counts as up;
 * unreachable, starting or shutting down counts as down.
 */
export async function acceptsConnections(
  deps: BackendDeps,
  address: BackendAddress,
  startup: Uint8Array,
  timeoutMs: number,
): Promise<boolean> {
  for (const hostname of address.hostList?.candidates ?? [address.hostname])
    if (await probeHost(deps, { ...address, hostname }, startup, timeoutMs)) return true;
  return false;
}

async function probeHost(
  deps: BackendDeps,
  address: BackendAddress,
  startup: Uint8Array,
  timeoutMs: number,
): Promise<boolean> {
  const target = targetOf(address, deps.defaultSocketDir);
  const connectTimeoutMs = Math.min(address.connectTimeoutMs, timeoutMs);
  let timer: ReturnType<typeof setTimeout> | undefined;
  try {
    const tls = resolveTls(deps, address);
    const conn = await connect(deps, address, target, undefined, connectTimeoutMs);
    timer = setTimeout(() => conn.destroy(), clampDelay(timeoutMs));
    const channel = new Channel(conn, { bodySizeMax: backendBodySizeMax });
    try {
      if (tls !== undefined && !isTlsOptional(tls)) await negotiateTls(channel, tls, address);
      conn.send(startup);
      let message = decodeBackend(await channel.frame());
      // These may precede the login result.
      while (message.kind === "NegotiateProtocolVersion" || message.kind === "NoticeResponse") {
        message = decodeBackend(await channel.frame());
      }
      const code = message.kind === "ErrorResponse" ? errorField(message, "C") : undefined;
      return code !== CANNOT_CONNECT_NOW;
    } catch (error) {
      throw (tls && handshakeRejection(error, channel, tls, address)) ?? error;
    } finally {
      conn.destroy();
    }
  } catch (error) {
    if (error instanceof BackendTlsFailed) return true;
    if (address.hostList !== undefined && isDnsFailure(error)) return false;
    return resourceErrorOf(error) !== undefined; // local resource exhaustion says nothing about the server
  } finally {
    clearTimeout(timer);
  }
}

const INVALID_AUTHORIZATION = "28000";
const CANNOT_CONNECT_NOW = "57P03";
