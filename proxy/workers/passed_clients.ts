/**
 * Passes client sockets to a worker over a socket pair, which is much cheaper than RPC. Each
 * carries the count of earlier `RpcChannel` messages to preserve ordering, so a client that
 * connects after PAUSE is paused.
 */
import type { AcceptedSocket } from "../transport/conn.ts";
import { receiveDescriptor, sendDescriptor } from "../transport/kernel/fd_passing.ts";

type PassedClient = {
  /** Undefined if the receiver is out of file descriptors. */
  readonly socket: AcceptedSocket | undefined;
  readonly messagesBefore: number;
};

/** Throws if the channel is full or closed. */
export function passClient(
  channelFd: number,
  socket: AcceptedSocket,
  messagesBefore: number,
): void {
  sendDescriptor(
    channelFd,
    socket.descriptor,
    2 * messagesBefore + (socket.kind === "unix" ? 1 : 0),
  );
}

/** The next client of `passClient`; undefined when there is none. */
export function receiveClient(channelFd: number): PassedClient | undefined {
  const received = receiveDescriptor(channelFd);
  if (received === undefined) return undefined;
  const { descriptor, label } = received;
  const kind = label % 2 === 1 ? "unix" : "tcp";
  return {
    socket: descriptor === undefined ? undefined : { descriptor, kind },
    messagesBefore: Math.floor(label / 2),
  };
}

/** The worker's end. */
export class PassedClients {
  readonly #channelFd: number;
  readonly #accept: (socket: PassedClient["socket"]) => void;
  /** Clients that arrived before an earlier RPC message. */
  readonly #early: PassedClient[] = [];

  constructor(channelFd: number, accept: (socket: PassedClient["socket"]) => void) {
    this.#channelFd = channelFd;
    this.#accept = accept;
  }

  /** Accepts the clients whose earlier messages are all handled. `handled` is the number of handled messages. */
  acceptUpTo(handled: number): void {
    const early = this.#early;
    for (
      let next = receiveClient(this.#channelFd);
      next !== undefined;
      next = receiveClient(this.#channelFd)
    )
      early.push(next);
    while (early[0] !== undefined && early[0].messagesBefore <= handled)
      this.#accept(early.shift()?.socket);
  }
}
