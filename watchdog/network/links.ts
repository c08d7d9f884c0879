/**
 * The TCP connections between watchdogs. Each node connects to all others, so a pair of nodes has two
 * connections, and messages can use either. This module converts received bytes to events of the state
 * machine, and its effects to bytes. The state machine decides which nodes are accepted.
 */

import { connect, createServer, type Server, type Socket } from "node:net";
import {
  checkServerIdentity,
  connect as connectTls,
  createServer as createTlsServer,
  type PeerCertificate,
  TLSSocket,
  Server as TlsServer,
} from "node:tls";
import type { NodeSettings, WatchdogEffect, WatchdogEvent } from "../election/node.ts";
import type { NodeInfo } from "../protocol/bodies.ts";
import {
  BODY_SIZE_MAX,
  claimedIdentity,
  decodePacket,
  encodePacket,
  type Packet,
  packetFramer,
  type ReceivedMessage,
} from "../protocol/wire.ts";
import { type InboundPeer, type Refusal, UnverifiedPeers } from "./unverified_peers.ts";

/** PEM contents. If set, all connections use mutual TLS. */
export type WatchdogTls = { readonly cert: string; readonly key: string; readonly ca: string };

export type LinksOptions = {
  /** Undefined for all addresses. */
  readonly host: string | undefined;
  readonly port: number;
  readonly remotes: readonly NodeSettings[];
  readonly tls: WatchdogTls | undefined;
  /** May be called at any time, including from within an effect. */
  readonly dispatch: (event: WatchdogEvent) => void;
  /** Takes over the connection of an observer, or closes it. */
  readonly onObserver: (socket: Socket, info: NodeInfo, address: string) => void;
  /** Whether a failed connection proves that no watchdog listens there. Never rejects. */
  readonly provesAbsence: (error: Error) => Promise<boolean>;
  /** The addresses of a host name; empty when it cannot be resolved. Never rejects. */
  readonly addressesOf: (hostname: string) => Promise<readonly string[]>;
  /** Logs why a connection is refused. */
  readonly warn: (message: string, detail: string) => void;
};

/** The effects that this module executes. */
export type LinkEffect = Extract<
  WatchdogEffect,
  {
    readonly kind: "send" | "dial" | "close" | "close_outbound" | "attach" | "refuse" | "hang_up";
  }
>;

const CONNECT_TIMEOUT_MS = 10_000;
/**
 * A killed process closes its connections a few milliseconds before its listener, so an immediate
 * reconnect would not be refused.
 */
export const CONNECT_DELAY_MS = 50;
/** Timeout for a connection's first message. Pgpool-II has none. */
const HANDSHAKE_TIMEOUT_MS = 10_000;
/** Size limit for the first message. A NodeInfo is about 600 bytes plus names. */
const UNVERIFIED_BODY_MAX = 16 * 1024;
const UNVERIFIED_MAX = 64;
/** A peer is considered lost if its send buffer exceeds this many bytes. */
export const UNSENT_MAX = 1024 * 1024;
const LINGER_MS = 2000;

type Link = {
  readonly socket: Socket;
  /** The node at the other end; undefined before it is accepted. */
  node: number | undefined;
  readonly number: number;
  readonly address: string;
  /** Closed locally, so no close event is emitted. */
  isClosed: boolean;
};

export class Links {
  readonly #options: LinksOptions;
  readonly #outbound = new Map<number, Link>();
  readonly #inbound = new Map<number, Link>();
  readonly #unidentified = new Map<number, Link>();
  /** All open sockets. */
  readonly #sockets = new Set<Socket>();
  readonly #refusals = new Map<number, string>();
  readonly #unverified: UnverifiedPeers;
  #tls: WatchdogTls | undefined;
  #server: Server | undefined;
  #count = 0;

  /** Pending connect timers by node. */
  readonly #dialling = new Map<number, ReturnType<typeof setTimeout>>();

  constructor(options: LinksOptions) {
    this.#options = options;
    this.#tls = options.tls;
    const { remotes, addressesOf, dispatch } = options;
    this.#unverified = new UnverifiedPeers({
      remotes,
      addressesOf,
      admit: (caller, packets) => this.#admit(caller, packets),
      reject: ({ number }, refusal) => this.#reject(number, refusal),
      sendChallenges: (node, ids) => this.#sendChallenges(node, ids),
      respondToChallenges: (node, ids) => dispatch({ kind: "challenged", node, ids }),
    });
  }

  /** Rejects with the system's error. */
  async listen(): Promise<void> {
    const { host, port } = this.#options;
    const tls = this.#tls;
    const accept = (socket: Socket) => {
      // A TLS handshake can complete after the listener has closed. The peer must connect to the
      // process that listens now.
      if (server.listening) this.#accept(socket);
      else socket.destroy();
    };
    const server: Server =
      tls === undefined
        ? createServer(accept)
        : createTlsServer(
            {
              ...tls,
              requestCert: true,
              rejectUnauthorized: true,
              minVersion: "TLSv1.2",
              handshakeTimeout: HANDSHAKE_TIMEOUT_MS,
            },
            accept,
          );
    this.#server = server;
    if (tls !== undefined) {
      server.on("tlsClientError", (error: Error) =>
        this.#options.warn("a watchdog connection is refused", error.message),
      );
    }
    await new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.listen({ port, ...(host === undefined ? {} : { host }), backlog: 256 }, resolve);
    });
    server.on("error", () => {}); // a failed accept concerns only one connection
  }

  get tls(): WatchdogTls | undefined {
    return this.#tls;
  }

  /** Applies to new connections. */
  renewTls(tls: WatchdogTls): void {
    if (this.#server instanceof TlsServer)
      this.#server.setSecureContext({ ...tls, minVersion: "TLSv1.2" });
    this.#tls = tls;
  }

  applyEffect(effect: LinkEffect): void {
    switch (effect.kind) {
      case "send":
        this.#send(effect);
        return;
      case "dial":
        this.#dialSoon(effect.node);
        return;
      case "close":
        for (const links of [this.#outbound, this.#inbound]) this.#closeLink(links, effect.node);
        return;
      case "close_outbound":
        this.#closeLink(this.#outbound, effect.node);
        return;
      case "attach":
        this.#attach(effect.connection, effect.node);
        return;
      case "refuse": {
        const link = this.#takeUnidentified(effect.connection);
        link?.socket.write(encodePacket({ id: effect.id, message: { kind: "reject" } }));
        if (link !== undefined) closeGracefully(link);
        return;
      }
      case "hang_up": {
        const link = this.#takeUnidentified(effect.connection);
        if (link !== undefined) closeGracefully(link);
      }
    }
  }

  /** Closes all incoming connections, and accepts no more. Outgoing ones stay open. */
  stopListening(): void {
    this.#server?.close();
    for (const links of [this.#inbound, this.#unidentified]) {
      for (const link of links.values()) closeGracefully(link);
      links.clear();
    }
  }

  /** Whether a connection is open. */
  get areOpen(): boolean {
    return this.#sockets.size > 0;
  }

  /** Closes all connections after their data have been sent. */
  async close(): Promise<void> {
    this.#server?.close();
    for (const timer of this.#dialling.values()) clearTimeout(timer);
    for (const links of [this.#outbound, this.#inbound, this.#unidentified]) {
      for (const link of links.values()) closeGracefully(link);
      links.clear();
    }
    const closed = [...this.#sockets].map(
      (socket) => new Promise<void>((resolve) => socket.once("close", () => resolve())),
    );
    await Promise.all(closed);
  }

  // ---------------------------------------------------------------- connecting and accepting

  #dialSoon(node: number): void {
    const remote = this.#options.remotes.find(({ id }) => id === node);
    if (remote === undefined) return;
    this.#closeLink(this.#outbound, node);
    const timer = setTimeout(() => {
      this.#dialling.delete(node);
      this.#dial(remote);
    }, CONNECT_DELAY_MS);
    this.#dialling.set(node, timer);
  }

  #dial(remote: NodeSettings): void {
    const { dispatch } = this.#options;
    const tls = this.#tls;
    const { id: node } = remote;
    const socket = connectTo(remote, tls);
    const link = this.#newLink(socket, remote.hostname, node);
    this.#outbound.set(node, link);
    let isOpen = false;
    const timeout = setTimeout(() => socket.destroy(), CONNECT_TIMEOUT_MS);
    socket.once(tls === undefined ? "connect" : "secureConnect", () => {
      clearTimeout(timeout);
      if (link.isClosed) return;
      isOpen = true;
      dispatch({ kind: "outbound_opened", node });
      this.#unverified.opened(node, unmapIpv4(socket.remoteAddress ?? ""));
    });
    let reason = "";
    let refused = Promise.resolve(false);
    socket.once("error", (error) => {
      reason = error.message;
      refused = this.#options.provesAbsence(error);
    });
    socket.once("close", () => {
      clearTimeout(timeout);
      if (this.#outbound.get(node) !== link) return;
      this.#outbound.delete(node);
      if (!isOpen && tls !== undefined) this.#logTlsFailure(node, reason);
      if (isOpen) dispatch({ kind: "outbound_closed", node });
      else void refused.then((is) => dispatch({ kind: "outbound_failed", node, refused: is }));
    });
  }

  /** Logs once that a node has a wrong certificate. A refused connection is not logged. */
  #logTlsFailure(node: number, reason: string): void {
    const isTlsError = reason !== "" && !/ECONN|EHOSTUNREACH|ENETUNREACH|ETIMEDOUT/.test(reason);
    const tlsError = isTlsError ? reason : "";
    if (tlsError !== "" && this.#refusals.get(node) !== tlsError) {
      this.#options.warn(`could not connect to watchdog node ${node}`, reason);
    }
    this.#refusals.set(node, tlsError);
  }

  #accept(socket: Socket): void {
    const link = this.#newLink(socket, unmapIpv4(socket.remoteAddress ?? ""), undefined);
    const { number } = link;
    // Evict the oldest unidentified connection.
    for (const older of this.#unidentified.values()) {
      if (this.#unidentified.size < UNVERIFIED_MAX) break;
      this.#unidentified.delete(older.number);
      older.socket.destroy();
    }
    this.#unidentified.set(number, link);
    const timeout = setTimeout(
      () => this.#reject(number, this.#unverified.expire(number)),
      HANDSHAKE_TIMEOUT_MS,
    );
    socket.once("close", () => {
      clearTimeout(timeout);
      this.#unidentified.delete(number);
      this.#unverified.remove(number);
      const { node } = link;
      if (node === undefined || this.#inbound.get(node) !== link) return;
      this.#inbound.delete(node);
      this.#options.dispatch({ kind: "inbound_closed", node });
    });
  }

  #newLink(socket: Socket, address: string, node: number | undefined): Link {
    const link: Link = { socket, node, number: ++this.#count, address, isClosed: false };
    this.#sockets.add(socket);
    socket.setNoDelay(true);
    socket.setKeepAlive(true);
    socket.on("error", () => {}); // "close" follows
    socket.once("close", () => this.#sockets.delete(socket));
    const framer = packetFramer(() =>
      link.node === undefined ? UNVERIFIED_BODY_MAX : BODY_SIZE_MAX,
    );
    socket.on("data", (chunk: Buffer) => {
      // the bytes are read and ignored, because closing a socket with unread bytes resets the connection
      if (link.isClosed) return;
      try {
        framer.push(new Uint8Array(chunk)); // a copy, because invalid messages are kept as views
        for (
          let rawFrame = this.#next(link, framer);
          rawFrame;
          rawFrame = this.#next(link, framer)
        ) {
          const { id, message } = decodePacket(rawFrame);
          this.#receive(link, id, message);
        }
      } catch (error) {
        const reason = error instanceof Error ? error.message : String(error);
        this.#options.warn(`"${address}" sent an invalid watchdog packet`, reason);
        socket.destroy();
      }
    });
    return link;
  }

  #next(link: Link, framer: ReturnType<typeof packetFramer>): Uint8Array | undefined {
    return link.isClosed || link.socket.destroyed ? undefined : framer.next();
  }

  #receive(link: Link, id: number, message: ReceivedMessage): void {
    const { dispatch } = this.#options;
    if (link.node !== undefined) {
      dispatch({ kind: "packet", from: link.node, id, message });
      return;
    }
    if (!this.#unidentified.has(link.number)) return;
    if (!this.#verifyCertificate(link, message)) {
      this.#takeUnidentified(link.number);
      link.socket.destroy();
      return;
    }
    // The certificate has authenticated the node.
    if (link.socket instanceof TLSSocket) this.#admit(link, [{ id, message }]);
    else this.#unverified.receive(link, { id, message });
  }

  /** The state machine decides on the first packet. The rest were buffered during verification. */
  #admit({ number, address }: InboundPeer, [first, ...others]: readonly Packet[]): void {
    const { dispatch } = this.#options;
    const link = this.#unidentified.get(number);
    if (link === undefined || first === undefined) return;
    if (first.message.kind === "observe") {
      this.#takeUnidentified(number);
      link.isClosed = true;
      if (!link.socket.destroyed)
        this.#options.onObserver(link.socket, first.message.info, address);
      return;
    }
    dispatch({ kind: "unidentified_peer", connection: number, address, ...first });
    for (const packet of others) {
      if (link.node !== undefined && !link.isClosed) {
        dispatch({ kind: "packet", from: link.node, ...packet });
      }
    }
  }

  #reject(number: number, refusal: Refusal | undefined): void {
    if (refusal !== undefined) this.#options.warn(refusal.message, refusal.detail);
    this.#takeUnidentified(number)?.socket.destroy();
  }

  #sendChallenges(node: number, ids: readonly number[]): void {
    const link = this.#outbound.get(node);
    if (link === undefined || !canSend(link)) return;
    for (const id of ids)
      link.socket.write(encodePacket({ id, message: { kind: "request_info" } }));
  }

  /** With TLS a node must have a certificate for its host name. */
  #verifyCertificate({ socket, address }: Link, message: ReceivedMessage): boolean {
    if (!(socket instanceof TLSSocket)) return true;
    const remote = this.#options.remotes.find(({ id }) => id === claimedIdentity(message)?.nodeId);
    if (remote === undefined) return true; // the state machine refuses it
    const certificate: PeerCertificate | undefined = socket.getPeerCertificate();
    const mismatch =
      certificate?.raw === undefined
        ? new Error("no certificate")
        : checkServerIdentity(remote.hostname, certificate);
    if (mismatch === undefined) return true;
    const warning = `"${address}" is not watchdog node ${remote.id}, which it claims to be`;
    this.#options.warn(warning, mismatch.message);
    return false;
  }

  #takeUnidentified(number: number): Link | undefined {
    const link = this.#unidentified.get(number);
    this.#unidentified.delete(number);
    return link;
  }

  #attach(number: number, node: number): void {
    const link = this.#takeUnidentified(number);
    if (link === undefined) return;
    this.#closeLink(this.#inbound, node);
    link.node = node;
    this.#inbound.set(node, link);
    // The connection has closed meanwhile, and there was no event about that.
    if (link.socket.destroyed) {
      this.#inbound.delete(node);
      this.#options.dispatch({ kind: "inbound_closed", node });
    }
  }

  #closeLink(links: Map<number, Link>, node: number): void {
    if (links === this.#outbound) clearTimeout(this.#dialling.get(node));
    const link = links.get(node);
    links.delete(node);
    if (link !== undefined) closeGracefully(link);
  }

  // ---------------------------------------------------------------- sending

  #send({ to, id, message }: Extract<LinkEffect, { readonly kind: "send" }>): void {
    const link = [this.#outbound.get(to), this.#inbound.get(to)].find(
      (each) => each !== undefined && canSend(each),
    );
    if (link === undefined) {
      this.#options.dispatch({ kind: "send_failed", node: to });
      return;
    }
    link.socket.write(encodePacket({ id, message }));
    if (link.socket.writableLength > UNSENT_MAX) link.socket.destroy();
  }
}

export function connectTo(remote: NodeSettings, tls: WatchdogTls | undefined): Socket {
  const address = { host: remote.hostname, port: remote.wdPort };
  if (tls === undefined) return connect(address);
  return connectTls({ ...address, ...tls, minVersion: "TLSv1.2", servername: sniName(remote) });
}

/** Reads an observer connection, closing it on an oversized message. */
export function readPackets(socket: Socket, onPacket: (packet: Packet) => void): void {
  const framer = packetFramer();
  socket.on("data", (chunk: Buffer) => {
    try {
      framer.push(new Uint8Array(chunk));
      for (let rawFrame = framer.next(); rawFrame; rawFrame = framer.next())
        onPacket(decodePacket(rawFrame));
    } catch (error) {
      socket.destroy(error instanceof Error ? error : undefined);
    }
  });
}

const canSend = ({ socket }: Link): boolean =>
  !socket.connecting && socket.writable && !socket.destroyed && isSecured(socket);

/** Whether the TLS handshake is done. Before that the socket would accept data for an unknown peer. */
const isSecured = (socket: Socket): boolean => !(socket instanceof TLSSocket) || socket.authorized;

/** Sends the remaining data, and waits a short time until the other end closes too. */
function closeGracefully(link: Link): void {
  link.isClosed = true;
  const { socket } = link;
  if (socket.connecting) {
    socket.destroy();
    return;
  }
  const linger = setTimeout(() => socket.destroy(), LINGER_MS);
  socket.once("close", () => clearTimeout(linger));
  socket.resume();
  socket.end();
}

/** The name for SNI, which must not be an address. */
const sniName = ({ hostname }: NodeSettings): string =>
  /^[0-9.]+$|:/.test(hostname) ? "" : hostname;

/** Converts an IPv4-mapped IPv6 address to the IPv4 address. */
const unmapIpv4 = (address: string): string => address.replace(/^::ffff:(?=[0-9.]+$)/i, "");
