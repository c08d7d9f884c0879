/**
 * Passes clients' sockets from the main process to a worker. They go over a pair of sockets that the worker's event
 * loop watches, which costs much less than a call. Each client comes with the number of messages that `Calls` had sent before.
 * So the worker takes clients and calls in their order, and a client that connects after a PAUSE finds the pause.
 */
import type { AcceptedSocket } from "../transport/conn.ts";
import { receiveDescriptor, sendDescriptor } from "../transport/kernel/passing.ts";

type PassedClient = {
  /** Undefined when the receiver has no descriptor left. */
  readonly socket: AcceptedSocket | undefined;
  readonly messagesBefore: number;
};

/** Throws when the socket `way` is full or closed. */
export function passClient(way: number, socket: AcceptedSocket, messagesBefore: number): void {
  sendDescriptor(way, socket.descriptor, 2 * messagesBefore + (socket.kind === "unix" ? 1 : 0));
}

/** The next client of `passClient`; undefined when there is none. */
export function receiveClient(way: number): PassedClient | undefined {
  const received = receiveDescriptor(way);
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
  readonly #way: number;
  readonly #accept: (socket: PassedClient["socket"]) => void;
  /** The clients that have overtaken a message. */
  readonly #early: PassedClient[] = [];

  constructor(way: number, accept: (socket: PassedClient["socket"]) => void) {
    this.#way = way;
    this.#accept = accept;
  }

  /** Accepts the clients whose earlier messages are all handled. `handled` is the number of handled messages. */
  acceptUpTo(handled: number): void {
    const early = this.#early;
    for (let next = receiveClient(this.#way); next !== undefined; next = receiveClient(this.#way))
      early.push(next);
    while (early[0] !== undefined && early[0].messagesBefore <= handled)
      this.#accept(early.shift()?.socket);
  }
}
