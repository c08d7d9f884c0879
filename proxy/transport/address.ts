/**
 * Connect and listen helpers shared by all transports: name resolution, address fallback, timeouts
 * and socket files.
 */
import { lookup } from "node:dns/promises";
import { lstatSync, unlinkSync } from "node:fs";
import { chmod, chown, lstat, unlink } from "node:fs/promises";
import { connect, isIP } from "node:net";
import { clampDelay } from "../../core/base/timer.ts";
import type { ConnectTarget, Listener, UnixListenAddress } from "./conn.ts";
import { codeOf, type DialAddress, isUnavailableFamily, systemError } from "./connect_error.ts";

export type ConnectLimits = {
  /** Covers the whole `connect`, including DNS. 0 uses the kernel's timeout. */
  readonly timeoutMs: number;
  readonly signal?: AbortSignal | undefined;
};

/**
 * Tries each address in resolver order with a share of the remaining time, so an unresponsive one
 * cannot starve the rest. Rejects with the last error, but with ECONNREFUSED only if every address
 * refused, because callers treat that as proof that the server is down. `dial` must close its
 * socket if the signal is aborted.
 */
export async function connectAny<T extends { destroy(): void }>(
  target: ConnectTarget,
  limits: ConnectLimits,
  dial: (address: DialAddress, signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const deadline = limits.timeoutMs > 0 ? performance.now() + limits.timeoutMs : undefined;
  const remainingMs = () => (deadline === undefined ? undefined : deadline - performance.now());
  const addresses = await resolveTarget(target, remainingMs(), limits.signal);
  let failure: unknown;
  let familyError: unknown;
  for (const [index, address] of addresses.entries()) {
    const remaining = remainingMs();
    const share = remaining === undefined ? undefined : remaining / (addresses.length - index);
    try {
      return await withTimeout((signal) => dial(address, signal), share, limits.signal, destroy);
    } catch (error) {
      if (limits.signal?.aborted) throw error;
      if (isUnavailableFamily(error, address)) familyError = error;
      else if (failure === undefined || !isRefusal(error)) failure = error;
    }
  }
  throw failure ?? familyError;
}

const destroy = (conn: { destroy(): void }) => conn.destroy();

/** A DNS timeout becomes EAI_AGAIN, since it does not imply a server failure. */
async function resolveTarget(
  target: ConnectTarget,
  timeoutMs: number | undefined,
  signal: AbortSignal | undefined,
): Promise<readonly DialAddress[]> {
  if (target.kind === "unix") return [target];
  if (isIP(target.host) !== 0) return [{ kind: "tcp", host: target.host, port: target.port }];
  try {
    return await withTimeout(() => addressesOf(target), timeoutMs, signal);
  } catch (error) {
    if (codeOf(error) !== "ETIMEDOUT" && signal?.aborted !== true) throw error;
    throw systemError("EAI_AGAIN", "host name lookup timed out");
  }
}

const isRefusal = (error: unknown): boolean => codeOf(error) === "ECONNREFUSED";

async function addressesOf(
  target: ConnectTarget & { readonly kind: "tcp" },
): Promise<readonly DialAddress[]> {
  const hosts = await (target.resolve ?? resolveHost)(target.host);
  return hosts.map((host) => ({ kind: "tcp", host, port: target.port }));
}

/**
 * Returns the distinct addresses of a host, or an IP literal as is. Rejects with the `getaddrinfo`
 * error.
 */
export async function resolveHost(host: string): Promise<readonly string[]> {
  if (isIP(host) !== 0) return [host];
  const found = await lookup(host, { all: true });
  return [...new Set(found.map((entry) => entry.address))];
}

/**
 * On timeout or when `outer` is aborted, rejects and aborts the signal passed to `run`, which must
 * close anything it opens later. `discard` receives a late result.
 */
function withTimeout<T>(
  run: (signal: AbortSignal) => Promise<T>,
  timeoutMs: number | undefined,
  outer: AbortSignal | undefined,
  discard?: (result: T) => void,
): Promise<T> {
  return new Promise((resolve, reject) => {
    const inner = new AbortController();
    const abort = (reason: Error) => {
      cleanup();
      reject(reason);
      inner.abort(reason);
    };
    const onAbort = () => abort(abortReason(outer));
    const timer =
      timeoutMs === undefined
        ? undefined
        : setTimeout(() => abort(timedOut()), clampDelay(Math.max(1, timeoutMs)));
    const cleanup = () => {
      clearTimeout(timer);
      outer?.removeEventListener("abort", onAbort);
    };
    if (outer?.aborted) return onAbort();
    outer?.addEventListener("abort", onAbort);
    const finish = (result: T) => (inner.signal.aborted ? discard?.(result) : resolve(result));
    run(inner.signal).then(finish, reject).finally(cleanup);
  });
}

function abortReason(signal: AbortSignal | undefined): Error {
  return signal?.reason instanceof Error
    ? signal.reason
    : new Error("connection attempt was aborted");
}

function timedOut(): Error {
  return systemError("ETIMEDOUT", "connection timed out");
}

/**
 * Binds every address of a listen host. Port 0 resolves to the same port on all. `*` means
 * dual-stack `::`, or `0.0.0.0` without IPv6. As in Pgpool-II, unavailable addresses are skipped if
 * at least one binds. Any other error closes all and rejects.
 */
export async function bindAll(
  address: { readonly host: string; readonly port: number },
  bind: (host: string, port: number) => Promise<Listener>,
): Promise<Listener> {
  const hosts = address.host === "*" ? ["::", "0.0.0.0"] : await resolveHost(address.host);
  const bound: Listener[] = [];
  const close = async () => {
    await Promise.all(bound.map((listener) => listener.close()));
  };
  let absent: unknown;
  for (const host of hosts) {
    try {
      bound.push(await bind(host, bound[0]?.port ?? address.port));
      if (address.host === "*") break;
    } catch (error) {
      if (!isAddressUnavailable(error)) {
        await close();
        throw error;
      }
      absent = error;
    }
  }
  const [first] = bound;
  if (first === undefined) throw absent;
  const sockets = bound.flatMap((listener) => listener.handover?.sockets ?? []);
  const handover = sockets.length === bound.length ? { sockets, stopAccepting: close } : undefined;
  return { port: first.port, close, handover };
}

/** Whether bind failed because the host lacks the address or its family. */
function isAddressUnavailable(error: unknown): boolean {
  const code = codeOf(error);
  return code === "EADDRNOTAVAIL" || code === "EAFNOSUPPORT" || code === "EPROTONOSUPPORT";
}

/**
 * Converts the address of an IPv4 client on a dual-stack socket to the IPv4 form, for pool_hba.conf and the
 * log.
 */
export function unmapIpv4(address: string): string {
  return address.startsWith("::ffff:") && address.includes(".") ? address.slice(7) : address;
}

/**
 * Whether a dead process has left its socket file. Rejects with EADDRINUSE when a process still listens
 * there, or the path is not a socket.
 */
export async function hasStaleSocket(path: string): Promise<boolean> {
  let isSocket: boolean;
  try {
    isSocket = (await lstat(path)).isSocket();
  } catch (error) {
    if (codeOf(error) === "ENOENT") return false;
    throw error;
  }
  if (!isSocket || (await isListening(path))) {
    throw systemError("EADDRINUSE", `address already in use ${path}`);
  }
  return true;
}

/** Whether a process may be listening there. Only a refused connection proves that none is. */
function isListening(path: string): Promise<boolean> {
  return new Promise((resolve) => {
    const probe = connect(path);
    probe.once("connect", () => {
      probe.destroy();
      resolve(true);
    });
    probe.once("error", (error) => {
      const code = codeOf(error);
      resolve(code !== "ECONNREFUSED" && code !== "ENOENT");
    });
  });
}

/**
 * Listens on a Unix socket, replacing a stale socket file. Closing removes the file, unless the
 * socket is inherited and `isShared` reports that the other process still listens.
 */
export async function listenUnix(
  address: UnixListenAddress,
  bind: () => Promise<Listener>,
  isShared?: () => boolean,
): Promise<Listener> {
  if (isShared === undefined && (await hasStaleSocket(address.path))) await unlink(address.path);
  const listener = await bind();
  const inode = await setPermissions(address);
  return {
    port: undefined,
    async close() {
      if (isShared?.() !== true) removeOwnSocket(address.path, inode);
      await listener.close();
    },
    handover: listener.handover,
  };
}

/** Sets the mode and the group of a new socket file. Returns its inode, which identifies it. */
async function setPermissions({ path, mode, groupId }: UnixListenAddress): Promise<number> {
  const { uid, ino } = await lstat(path);
  if (groupId !== undefined) await chown(path, uid, groupId);
  await chmod(path, mode);
  return ino;
}

/**
 * Removes the socket file unless another process has replaced it. Synchronous, because hanging DNS
 * lookups can exhaust the runtime's thread pool.
 */
function removeOwnSocket(path: string, inode: number): void {
  try {
    if (lstatSync(path).ino === inode) unlinkSync(path);
  } catch (error) {
    if (codeOf(error) !== "ENOENT") throw error;
  }
}
