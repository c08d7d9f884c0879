/**
 * Passes clients from the main process to a worker. They have a socket of their own, which the worker's event
 * loop watches, as a call would cost more than a log-in. Each says how many messages of `Calls` came before it, so
 * that the worker sees clients and calls in one order: a client that connects after a PAUSE finds the pause.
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

  /** Accepts the clients that were passed before the message that follows the `handled` ones. */
  acceptUpTo(handled: number): void {
    const early = this.#early;
    for (let next = receiveClient(this.#way); next !== undefined; next = receiveClient(this.#way))
      early.push(next);
    while (early[0] !== undefined && early[0].messagesBefore <= handled)
      this.#accept(early.shift()?.socket);
  }
}
