/**
 * Simulates TCP connections and datagrams between hosts: delay, loss, duplication, reordering, links that
 * are cut in one direction, and hosts that fail silently. After a loss on a TCP connection all later
 * messages are lost too, and the connection breaks in the end. Real TCP neither duplicates nor reorders,
 * but the nodes must work even then.
 */

import type { VirtualTime } from "./time.ts";

export type NetworkConditions = {
  readonly delayMs: number;
  readonly loss: number;
  readonly duplication: number;
  readonly reordering: number;
};

export const NO_FAULTS: NetworkConditions = { delayMs: 5, loss: 0, duplication: 0, reordering: 0 };

export type Connection = {
  readonly id: number;
  readonly from: number;
  readonly to: number;
  /** The ends that have not closed the connection. */
  readonly open: { [host: number]: boolean };
  /** The arrival time of the last bytes to a host. Later ones arrive later. */
  readonly lastAt: { [host: number]: number };
  /** No messages arrive any more, and neither end knows yet. */
  broken: boolean;
};

/** The time until retransmission gives up. */
const BREAK_MS = 3000;

export class Network {
  conditions = NO_FAULTS;
  readonly #time: VirtualTime;
  readonly #random: () => number;
  readonly #cut = new Set<string>();
  readonly #stuck = new Map<string, (() => void)[]>();

  constructor(time: VirtualTime, random: () => number) {
    this.#time = time;
    this.#random = random;
  }

  cut(from: number, to: number): void {
    this.#cut.add(`${from}>${to}`);
  }

  /** Delivers the delayed messages. */
  heal(): void {
    this.#cut.clear();
    const stuck = [...this.#stuck.values()].flat();
    this.#stuck.clear();
    for (const deliver of stuck) this.#time.after(this.#delay(), deliver);
  }

  isCut(from: number, to: number): boolean {
    return this.#cut.has(`${from}>${to}`);
  }

  /**
   * Sends a message on a connection. `deliver` checks whether that is still open. `broke` is called when
   * the connection has broken.
   */
  deliver(connection: Connection, to: number, deliver: () => void, broke: () => void): void {
    const { loss, duplication, reordering } = this.conditions;
    const from = to === connection.to ? connection.from : connection.to;
    if (this.isCut(from, to)) {
      // Is sent again until the link works or the connection is closed.
      const key = `${from}>${to}`;
      this.#stuck.set(key, [...(this.#stuck.get(key) ?? []), deliver]);
      return;
    }
    if (connection.broken) return;
    if (this.#random() < loss) {
      connection.broken = true;
      this.#time.after(BREAK_MS, broke);
      return;
    }
    const arrival = this.#time.now + this.#delay();
    const isInOrder = this.#random() >= reordering;
    const at = isInOrder ? Math.max(arrival, (connection.lastAt[to] ?? 0) + 0.01) : arrival;
    if (isInOrder) connection.lastAt[to] = at;
    this.#time.after(at - this.#time.now, deliver);
    if (this.#random() < duplication) this.#time.after(this.#delay() * 3, deliver);
  }

  /** Sends a datagram. */
  cast(from: number, to: number, deliver: () => void): void {
    if (this.isCut(from, to) || this.#random() < this.conditions.loss) return;
    this.#time.after(this.#delay(), deliver);
  }

  #delay(): number {
    return this.conditions.delayMs * (0.5 + this.#random());
  }
}
