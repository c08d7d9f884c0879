/** TCP and Unix sockets by system calls, with epoll. */
import { networkInterfaces } from "node:os";
import { bindAll, connectAny, listenUnix } from "../address.ts";
import type {
  AcceptedSocket,
  Conn,
  InheritedSockets,
  Listener,
  RawSockets,
  SharedSocket,
  Transport,
} from "../conn.ts";
import type { DialAddress } from "../connect_error.ts";
import { KernelConn } from "./conn.ts";
import { type Acceptor, EpollPoller } from "./epoll.ts";
import {
  AF_INET6,
  AF_UNIX,
  F_GETFL,
  F_SETFD,
  F_SETFL,
  FD_CLOEXEC,
  IPPROTO_IPV6,
  IPPROTO_TCP,
  IPV6_V6ONLY,
  O_NONBLOCK,
  SO_KEEPALIVE,
  SO_REUSEADDR,
  SO_REUSEPORT,
  SOCK_CLOEXEC,
  SOCK_NONBLOCK,
  SOCK_STREAM,
  SOL_SOCKET,
  TCP_NODELAY,
} from "./layout.ts";
import { addressOf, cpuArch, errno, errorOf, libc } from "./libc.ts";
import { SocketLoop } from "./loop.ts";
import { runtimeDescriptor } from "./runtime_loop.ts";
import { encodeSockaddr, familyOf, type SocketAddress } from "./sockaddr.ts";
import { nameOf } from "./socket_name.ts";

/** Starts the event loop for sockets in this thread. Rejects outside Linux, or with an unknown CPU or libc. */
export async function openKernelTransport(inherited?: InheritedSockets): Promise<Transport> {
  if (process.platform !== "linux" || cpuArch === undefined) {
    throw new Error(`the kernel transport does not support ${process.platform} on ${process.arch}`);
  }
  const poller = new EpollPoller(await runtimeDescriptor(), cpuArch);
  new SocketLoop(poller);
  const raw = rawSocketsOn(poller, inherited);
  return {
    name: "kernel",
    raw,
    listen: (address, onConn) => raw.listen(address, (socket) => raw.open(socket, onConn)),
    async connect(target, options) {
      return await connectAny(target, options, (address, signal) => dial(poller, address, signal));
    },
  };
}

type OnAccepted = (descriptor: number) => void;
type ListenOptions = { readonly backlog: number; readonly reusePort?: boolean };

function rawSocketsOn(poller: EpollPoller, inherited?: InheritedSockets): RawSockets {
  /** Opens a listening socket, or takes the inherited one for this address. */
  const listenAt = (address: SocketAddress, options: ListenOptions, onAccepted: OnAccepted) => {
    const name = address.kind === "tcp" ? `${address.host}:${address.port}` : address.path;
    const descriptor = inherited?.take(name);
    if (inherited === undefined || descriptor === undefined) {
      const replaced = address.kind === "tcp" ? inherited?.onPort(address.port) : undefined;
      return listenOn(poller, address, name, options, onAccepted, replaced);
    }
    if (options.reusePort) setOption(descriptor, SOL_SOCKET, SO_REUSEPORT, on);
    return listenInherited(
      poller,
      { descriptor, name },
      options.backlog,
      inherited.mayAccept,
      onAccepted,
    );
  };
  return {
    async listen(address, onSocket) {
      const { kind } = address;
      const onAccepted = (descriptor: number) => onSocket({ descriptor, kind });
      if (address.kind === "tcp") {
        return await bindAll(address, async (host, port) =>
          listenAt({ kind: "tcp", host, port }, address, onAccepted),
        );
      }
      const { path, backlog = UNIX_BACKLOG } = address;
      const bind = async () => listenAt({ kind: "unix", path }, { backlog }, onAccepted);
      const isInherited = inherited?.has(path) === true;
      return await listenUnix(address, bind, isInherited ? () => inherited.areShared : undefined);
    },
    listenActivated(socket, onSocket) {
      const local = nameOf(libc().getsockname, socket.descriptor);
      if (local === undefined) throw errorOf(errno(), "getsockname");
      if (local.kind === "tcp") setOptions(socket.descriptor, local);
      const mayAccept = inherited?.mayAccept ?? Promise.resolve();
      return listenInherited(poller, socket, undefined, mayAccept, (descriptor) =>
        onSocket({ descriptor, kind: local.kind }),
      );
    },
    open: (socket, onConn) => open(poller, socket, onConn),
    close: ({ descriptor }) => void libc().close(descriptor),
    watch: (descriptor, onReadable) => poller.watch(descriptor, onReadable),
  };
}

const UNIX_BACKLOG = 512;
const on = new Int32Array([1]);
const off = new Int32Array([0]);

function listenOn(
  poller: EpollPoller,
  address: SocketAddress,
  name: string,
  { backlog, reusePort }: ListenOptions,
  onAccepted: OnAccepted,
  replaced: readonly number[] = [],
): Listener {
  const descriptor = socketFor(address);
  // Accepted sockets inherit these two options.
  setOptions(descriptor, address);
  setOption(descriptor, SOL_SOCKET, SO_REUSEADDR, on);
  if (familyOf(address) === AF_INET6) setOption(descriptor, IPPROTO_IPV6, IPV6_V6ONLY, off);
  const bytes = encodeSockaddr(address, scopeOf);
  // In an upgrade the new address may overlap an old one, as * does localhost. Without reusePort,
  // the port is shared only during the bind, so that a second instance still fails.
  const sharing = replaced.length === 0 && !reusePort ? [] : [descriptor, ...replaced];
  for (const each of sharing) setOption(each, SOL_SOCKET, SO_REUSEPORT, on);
  const isBound = libc().bind(descriptor, addressOf(bytes), bytes.length) === 0;
  const isListening = isBound && libc().listen(descriptor, backlog) === 0;
  const error = isListening ? undefined : errorOf(errno(), "listen");
  if (!reusePort) for (const each of sharing) setOption(each, SOL_SOCKET, SO_REUSEPORT, off);
  if (error !== undefined) {
    libc().close(descriptor);
    throw error;
  }
  return listenerOf({ descriptor, name }, poller.accept(descriptor, onAccepted));
}

function listenerOf(socket: SharedSocket, acceptor: Acceptor): Listener {
  const local = nameOf(libc().getsockname, socket.descriptor);
  const close = () => acceptor.close();
  const port = local?.kind === "tcp" ? local.port : undefined;
  return { port, close, handover: { sockets: [socket], stopAccepting: close } };
}

/**
 * Adopts an inherited listening socket. The other process keeps accepting until this one starts.
 */
function listenInherited(
  poller: EpollPoller,
  socket: SharedSocket,
  backlog: number | undefined,
  mayAccept: Promise<void>,
  onAccepted: OnAccepted,
): Listener {
  const { descriptor } = socket;
  // Child processes must not inherit the socket.
  libc().fcntl(descriptor, F_SETFD, FD_CLOEXEC);
  // systemd passes blocking sockets.
  libc().fcntl(descriptor, F_SETFL, libc().fcntl(descriptor, F_GETFL, 0) | O_NONBLOCK);
  if (backlog !== undefined) libc().listen(descriptor, backlog);
  let acceptor: Acceptor | undefined;
  let isClosed = false;
  void mayAccept.then(() => {
    if (isClosed) return;
    acceptor = poller.accept(descriptor, onAccepted);
  });
  return listenerOf(socket, {
    async close() {
      isClosed = true;
      if (acceptor === undefined) libc().close(descriptor);
      else await acceptor.close();
    },
  });
}

function open(
  poller: EpollPoller,
  { descriptor, kind }: AcceptedSocket,
  onConn: (conn: Conn) => void,
): void {
  const peer = kind === "unix" ? { kind } : nameOf(libc().getpeername, descriptor);
  if (peer === undefined) {
    libc().close(descriptor); // the client disconnected before accept
    return;
  }
  const conn = new KernelConn(poller, descriptor, peer);
  try {
    onConn(conn);
  } catch {
    // Do not leave the client hanging if `onConn` throws.
    conn.destroy();
  }
}

async function dial(poller: EpollPoller, address: DialAddress, signal: AbortSignal): Promise<Conn> {
  const descriptor = socketFor(address);
  setOptions(descriptor, address);
  await poller.connect(descriptor, encodeSockaddr(address, scopeOf), signal);
  return new KernelConn(poller, descriptor, address.kind === "unix" ? { kind: "unix" } : address);
}

function socketFor(address: SocketAddress): number {
  const type = SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK;
  const descriptor = libc().socket(familyOf(address), type, 0);
  if (descriptor < 0) throw errorOf(errno(), "socket");
  return descriptor;
}

function setOptions(descriptor: number, address: SocketAddress): void {
  if (familyOf(address) === AF_UNIX) return;
  setOption(descriptor, IPPROTO_TCP, TCP_NODELAY, on);
  setOption(descriptor, SOL_SOCKET, SO_KEEPALIVE, on);
}

function setOption(descriptor: number, level: number, option: number, value: Int32Array): void {
  libc().setsockopt(descriptor, level, option, addressOf(value), 4);
}

/** Resolves an interface name or number to its index. */
function scopeOf(interfaceName: string): number {
  const addresses = networkInterfaces()[interfaceName] ?? [];
  const scoped = addresses.find((address) => address.family === "IPv6" && address.scopeid > 0);
  return scoped?.family === "IPv6" ? scoped.scopeid : Number(interfaceName) || 0;
}
