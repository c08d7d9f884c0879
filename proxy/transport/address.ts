/**
 * Functions of all transports for the time before there is a socket: resolving names, trying several
 * addresses, time limits, and socket files.
 */
import { lookup } from "node:dns/promises";
import { lstatSync, unlinkSync } from "node:fs";
import { chmod, chown, lstat, unlink } from "node:fs/promises";
import { connect, isIP } from "node:net";
import { clampDelay } from "../../core/base/timer.ts";
import type { ConnectTarget, Listener, UnixListenAddress } from "./conn.ts";
import { codeOf, type DialAddress, isForeignFamily, systemError } from "./refusal.ts";

export type ConnectLimits = {
  /** For the whole of `connect`, names included. 0 leaves it to the kernel. */
  readonly timeoutMs: number;
  readonly signal?: AbortSignal | undefined;
};

/**
 * Tries all addresses of the target in the order of the resolver. Each gets a part of the remaining time,
 * so that one that does not answer leaves time for the others. Rejects with the last error. The error is a
 * refusal only when all addresses have refused, because callers take that as a proof that no server is
 * there. `dial` must close what it has opened after its signal is aborted.
 */
export async function connectAny<T extends { destroy(): void }>(
  target: ConnectTarget,
  limits: ConnectLimits,
  dial: (address: DialAddress, signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const deadline = limits.timeoutMs > 0 ? performance.now() + limits.timeoutMs : undefined;
  const leftMs = () => (deadline === undefined ? undefined : deadline - performance.now());
  const addresses = await located(target, leftMs(), limits.signal);
  let failure: unknown;
  let untried: unknown;
  for (const [index, address] of addresses.entries()) {
    const left = leftMs();
    const share = left === undefined ? undefined : left / (addresses.length - index);
    try {
      return await limited((signal) => dial(address, signal), share, limits.signal, destroy);
    } catch (error) {
      if (limits.signal?.aborted) throw error;
      if (isForeignFamily(error, address)) untried = error;
      else if (failure === undefined || !isRefusal(error)) failure = error;
    }
  }
  throw failure ?? untried;
}

const destroy = (conn: { destroy(): void }) => conn.destroy();

/** A slow resolver says nothing about the server. */
async function located(
  target: ConnectTarget,
  limitMs: number | undefined,
  signal: AbortSignal | undefined,
): Promise<readonly DialAddress[]> {
  if (target.kind === "unix") return [target];
  if (isIP(target.host) !== 0) return [{ kind: "tcp", host: target.host, port: target.port }];
  try {
    return await limited(() => addressesOf(target), limitMs, signal);
  } catch (error) {
    if (codeOf(error) !== "ETIMEDOUT" && signal?.aborted !== true) throw error;
    throw systemError("EAI_AGAIN", "host name was not resolved in time");
  }
}

const isRefusal = (error: unknown): boolean => codeOf(error) === "ECONNREFUSED";

async function addressesOf(
  target: ConnectTarget & { readonly kind: "tcp" },
): Promise<readonly DialAddress[]> {
  const hosts = await (target.resolve ?? resolveHost)(target.host);
  return hosts.map((host) => ({ kind: "tcp", host, port: target.port }));
}

/** Every address of a host name, none twice; an address stands for itself. Rejects as `getaddrinfo` does. */
export async function resolveHost(host: string): Promise<readonly string[]> {
  if (isIP(host) !== 0) return [host];
  const found = await lookup(host, { all: true });
  return [...new Set(found.map((entry) => entry.address))];
}

/**
 * Runs `run` with a time limit. At the limit, or when `outer` is aborted, this rejects and aborts the
 * signal of `run`, which must then close what it opens later. `discard` gets a result that was already on its way.
 */
function limited<T>(
  run: (signal: AbortSignal) => Promise<T>,
  limitMs: number | undefined,
  outer: AbortSignal | undefined,
  discard?: (result: T) => void,
): Promise<T> {
  return new Promise((resolve, reject) => {
    const inner = new AbortController();
    const giveUp = (reason: Error) => {
      forget();
      reject(reason);
      inner.abort(reason);
    };
    const onAbort = () => giveUp(abortReason(outer));
    const timer =
      limitMs === undefined
        ? undefined
        : setTimeout(() => giveUp(timedOut()), clampDelay(Math.max(1, limitMs)));
    const forget = () => {
      clearTimeout(timer);
      outer?.removeEventListener("abort", onAbort);
    };
    if (outer?.aborted) return onAbort();
    outer?.addEventListener("abort", onAbort);
    const finish = (result: T) => (inner.signal.aborted ? discard?.(result) : resolve(result));
    run(inner.signal).then(finish, reject).finally(forget);
  });
}

function abortReason(signal: AbortSignal | undefined): Error {
  return signal?.reason instanceof Error ? signal.reason : new Error("connect was given up");
}

function timedOut(): Error {
  return systemError("ETIMEDOUT", "connection timed out");
}

/**
 * Binds all addresses of a listen host. Port 0 becomes the same port on all of them. `*` means all
 * addresses of both families: `::`, which takes IPv4 too, or `0.0.0.0` without IPv6. As in Pgpool-II one
 * successful address is enough if the others do not exist on this machine. After any other error all are
 * closed, and this rejects.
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
      if (!isAbsentAddress(error)) {
        await close();
        throw error;
      }
      absent = error;
    }
  }
  const [first] = bound;
  if (first === undefined) throw absent;
  const sockets = bound.flatMap((listener) => listener.sockets ?? []);
  const isShared = sockets.length === bound.length;
  return { port: first.port, close, ...(isShared && { sockets, leave: close }) };
}

/** Whether a bind failed because this machine lacks the address or its family, not because it is taken. */
function isAbsentAddress(error: unknown): boolean {
  const code = codeOf(error);
  return code === "EADDRNOTAVAIL" || code === "EAFNOSUPPORT" || code === "EPROTONOSUPPORT";
}

/**
 * Converts the address of an IPv4 client on a dual-stack socket to the IPv4 form, for pool_hba.conf and the
 * log.
 */
export function plainAddress(address: string): string {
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
  if (!isSocket || (await answers(path))) {
    throw systemError("EADDRINUSE", `address already in use ${path}`);
  }
  return true;
}

/** Whether a process may be listening there. Only a refused connection proves that none is. */
function answers(path: string): Promise<boolean> {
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
 * Opens a Unix socket by `bind`, and replaces the file of a process that has ended. The file is removed
 * when the socket is closed, but an inherited one stays while `isTheirs`, as another process listens there
 * too.
 */
export async function listenUnix(
  address: UnixListenAddress,
  bind: () => Promise<Listener>,
  isTheirs?: () => boolean,
): Promise<Listener> {
  if (isTheirs === undefined && (await hasStaleSocket(address.path))) await unlink(address.path);
  const listener = await bind();
  const inode = await admitTo(address);
  return {
    port: undefined,
    async close() {
      if (isTheirs?.() !== true) removeOwnSocket(address.path, inode);
      await listener.close();
    },
    ...(listener.sockets && { sockets: listener.sockets, leave: () => listener.close() }),
  };
}

/** Sets the mode and the group of a new socket file. Returns its inode, which identifies it. */
async function admitTo({ path, mode, groupId }: UnixListenAddress): Promise<number> {
  const { uid, ino } = await lstat(path);
  if (groupId !== undefined) await chown(path, uid, groupId);
  await chmod(path, mode);
  return ino;
}

/**
 * Removes our socket file, unless another process has put its own there since. Asynchronous calls would need a thread of
 * the runtime, and look-ups of host names take them all while the name server is silent.
 */
function removeOwnSocket(path: string, inode: number): void {
  try {
    if (lstatSync(path).ino === inode) unlinkSync(path);
  } catch (error) {
    if (codeOf(error) !== "ENOENT") throw error;
  }
}
