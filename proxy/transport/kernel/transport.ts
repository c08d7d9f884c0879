/** TCP and Unix sockets by system calls: io_uring if it is permitted, else epoll. */
import { networkInterfaces } from "node:os";
import { bindAll, connectAny, listenUnix } from "../address.ts";
import type {
  AcceptedSocket,
  Conn,
  InheritedSockets,
  Listener,
  PeerAddress,
  RawSockets,
  SharedSocket,
  Transport,
} from "../conn.ts";
import type { DialAddress } from "../refusal.ts";
import { KernelConn } from "./conn.ts";
import { EpollPoller } from "./epoll.ts";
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
  SOCK_CLOEXEC,
  SOCK_STREAM,
  SOL_SOCKET,
  TCP_NODELAY,
} from "./layout.ts";
import { addressOf, errno, errorOf, libc, processor } from "./libc.ts";
import { SocketLoop } from "./loop.ts";
import type { Acceptor, Poller } from "./poller.ts";
import { runtimeLoop } from "./runtime_loop.ts";
import {
  decodePeer,
  encodeSockaddr,
  familyOf,
  SOCKADDR_SIZE_MAX,
  type SocketAddress,
} from "./sockaddr.ts";
import { UringPoller } from "./uring.ts";
import { RuntimeWaker } from "./waker.ts";

export type KernelTransport = {
  readonly transport: Transport;
  readonly sockets: "io_uring" | "epoll";
  /** Why it is not io_uring; undefined when it is. */
  readonly why: string | undefined;
};

/**
 * Starts the event loop for sockets in this thread. Rejects when neither way is possible: outside of Linux,
 * or with an unknown processor or libc. `withoutUring` chooses epoll.
 */
export async function openKernelTransport({
  withoutUring,
  inherited,
}: {
  readonly withoutUring: boolean;
  readonly inherited?: InheritedSockets | undefined;
}): Promise<KernelTransport> {
  if (process.platform !== "linux" || processor === undefined) {
    throw new Error(`sockets of ${process.platform} on ${process.arch} are not known here`);
  }
  const runtime = await runtimeLoop();
  let why = "switched off by PGPOOL_IO_URING=off";
  if (!withoutUring) {
    try {
      const poller = new UringPoller(runtime.descriptor);
      const waker = new RuntimeWaker(poller.descriptor, runtime);
      new SocketLoop(poller, waker);
      return { transport: transportOn(poller, inherited), sockets: poller.name, why: undefined };
    } catch (error) {
      why = error instanceof Error ? error.message : String(error);
    }
  }
  const poller = new EpollPoller(runtime.descriptor, processor);
  new SocketLoop(poller, undefined);
  return { transport: transportOn(poller, inherited), sockets: poller.name, why };
}

function transportOn(poller: Poller, inherited?: InheritedSockets): Transport {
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

function rawSocketsOn(poller: Poller, inherited?: InheritedSockets): RawSockets {
  /** Opens a listening socket, or takes the inherited one for this address. */
  const listenAt = (address: SocketAddress, backlog: number, onAccepted: OnAccepted) => {
    const name = address.kind === "tcp" ? `${address.host}:${address.port}` : address.path;
    const descriptor = inherited?.take(name);
    if (inherited === undefined || descriptor === undefined)
      return listenOn(poller, address, name, backlog, onAccepted);
    return goOnListening(poller, { descriptor, name }, backlog, inherited.mayAccept, onAccepted);
  };
  return {
    async listen(address, onSocket) {
      const { kind } = address;
      const onAccepted = (descriptor: number) => onSocket({ descriptor, kind });
      if (address.kind === "tcp") {
        const { backlog } = address;
        return await bindAll(address, async (host, port) =>
          listenAt({ kind: "tcp", host, port }, backlog, onAccepted),
        );
      }
      const { path, backlog = UNIX_BACKLOG } = address;
      const bind = async () => listenAt({ kind: "unix", path }, backlog, onAccepted);
      const isInherited = inherited?.has(path) === true;
      return await listenUnix(address, bind, isInherited ? () => inherited.areTheirs : undefined);
    },
    open: (socket, onConn) => open(poller, socket, onConn),
    adopt(socket, onConn) {
      // The other process may use io_uring while this one cannot.
      if (poller.socketFlags !== 0) libc().fcntl(socket.descriptor, F_SETFL, poller.socketFlags);
      open(poller, socket, onConn);
    },
    close: ({ descriptor }) => void libc().close(descriptor),
    watch: (descriptor, onReadable) => poller.watch(descriptor, onReadable),
  };
}

const UNIX_BACKLOG = 512;
const on = new Int32Array([1]);
const off = new Int32Array([0]);

function listenOn(
  poller: Poller,
  address: SocketAddress,
  name: string,
  backlog: number,
  onAccepted: OnAccepted,
): Listener {
  const descriptor = socketFor(address, poller.socketFlags);
  // Accepted sockets inherit these two options.
  setOptions(descriptor, address);
  setOption(descriptor, SOL_SOCKET, SO_REUSEADDR, on);
  if (familyOf(address) === AF_INET6) setOption(descriptor, IPPROTO_IPV6, IPV6_V6ONLY, off);
  const bytes = encodeSockaddr(address, scopeOf);
  const isBound = libc().bind(descriptor, addressOf(bytes), bytes.length) === 0;
  if (!isBound || libc().listen(descriptor, backlog) !== 0) {
    const error = errorOf(errno(), "listen");
    libc().close(descriptor);
    throw error;
  }
  return listenerOf({ descriptor, name }, poller.accept(descriptor, onAccepted));
}

function listenerOf(socket: SharedSocket, acceptor: Acceptor): Listener {
  const own = nameOf(libc().getsockname, socket.descriptor);
  const close = () => acceptor.close();
  return { port: own?.kind === "tcp" ? own.port : undefined, close, sockets: [socket] };
}

/** Uses a socket of another process, which accepts clients there until this one does. */
function goOnListening(
  poller: Poller,
  socket: SharedSocket,
  backlog: number,
  mayAccept: Promise<void>,
  onAccepted: OnAccepted,
): Listener {
  const { descriptor } = socket;
  // Commands that this process runs must not inherit the socket.
  libc().fcntl(descriptor, F_SETFD, FD_CLOEXEC);
  const flags = libc().fcntl(descriptor, F_GETFL, 0) & ~O_NONBLOCK;
  libc().fcntl(descriptor, F_SETFL, flags | poller.socketFlags);
  libc().listen(descriptor, backlog);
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
  poller: Poller,
  { descriptor, kind }: AcceptedSocket,
  onConn: (conn: Conn) => void,
): void {
  const peer = kind === "unix" ? { kind } : nameOf(libc().getpeername, descriptor);
  if (peer === undefined) {
    libc().close(descriptor); // the client has disconnected before it was accepted
    return;
  }
  const conn = new KernelConn(poller, descriptor, peer);
  try {
    onConn(conn);
  } catch {
    // The owner has failed to accept this connection, and the client must not wait.
    conn.destroy();
  }
}

async function dial(poller: Poller, address: DialAddress, signal: AbortSignal): Promise<Conn> {
  const descriptor = socketFor(address, poller.socketFlags);
  setOptions(descriptor, address);
  await poller.connect(descriptor, encodeSockaddr(address, scopeOf), signal);
  return new KernelConn(poller, descriptor, address.kind === "unix" ? { kind: "unix" } : address);
}

function socketFor(address: SocketAddress, flags: number): number {
  const type = SOCK_STREAM | SOCK_CLOEXEC | flags;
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

const name = new Uint8Array(SOCKADDR_SIZE_MAX);
const nameLength = new Int32Array(1);
const nameAt = addressOf(name);
const nameLengthAt = addressOf(nameLength);

/** The result of getsockname(2) or getpeername(2); undefined when the connection is closed. */
function nameOf(
  call: ReturnType<typeof libc>["getpeername"],
  descriptor: number,
): PeerAddress | undefined {
  nameLength[0] = name.length;
  if (call(descriptor, nameAt, nameLengthAt) !== 0) return undefined;
  return decodePeer(name);
}

/** The number of an interface, which is given by its name or number. */
function scopeOf(interfaceName: string): number {
  const addresses = networkInterfaces()[interfaceName] ?? [];
  const scoped = addresses.find((address) => address.family === "IPv6" && address.scopeid > 0);
  return scoped?.family === "IPv6" ? scoped.scopeid : Number(interfaceName) || 0;
}
