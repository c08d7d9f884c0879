/**
 * A pin says that a connection belongs to one client, for a reason and perhaps until a deadline.
 * Session state needs no entry here, since its client does not release the connection.
 */
import type { PinReason } from "../../../isolation/pin_reason.ts";
import type { Borrower } from "../borrower.ts";
import type { ServerConnection } from "./server_connection.ts";

export type Pin = {
  /** Not the client itself, which a connection must not keep alive. */
  readonly clientId: number;
  readonly reason: PinReason;
  /** Until it fires, the unused connection counts as leased. Removing the pin cancels it. */
  readonly deadline?: ReturnType<typeof setTimeout>;
  /** It gets the connection on release, ahead of the queue. */
  readonly waiter?: Borrower;
};

/** The pins of a pool. A connection has at most one for each reason, and usually none. */
export class Pins {
  readonly #pins = new Map<ServerConnection, Map<PinReason, Pin>>();

  /** Replaces a pin with the same reason. */
  add(server: ServerConnection, pin: Pin): void {
    this.remove(server, pin.reason);
    this.#pins.set(server, (this.#of(server) ?? new Map()).set(pin.reason, pin));
  }

  remove(server: ServerConnection, reason: PinReason): Pin | undefined {
    const pins = this.#of(server);
    const pin = pins?.get(reason);
    if (pins === undefined || pin === undefined) return undefined;
    clearTimeout(pin.deadline);
    pins.delete(reason);
    if (pins.size === 0) this.#pins.delete(server);
    return pin;
  }

  removeAll(server: ServerConnection): void {
    for (const reason of this.#of(server)?.keys() ?? []) this.remove(server, reason);
  }

  /** Removes the pin that a borrower waits for, and returns that borrower. */
  takeWaiter(server: ServerConnection): Borrower | undefined {
    const pins = this.#of(server);
    if (pins === undefined) return undefined;
    for (const { reason, waiter } of pins.values())
      if (waiter !== undefined) return this.remove(server, reason)?.waiter;
    return undefined;
  }

  cancelWait(borrower: Borrower): void {
    for (const [server, { reason, waiter }] of this.#entries())
      if (waiter === borrower) this.remove(server, reason);
  }

  /** Whether another client has a pin that does not expire. */
  excludes(server: ServerConnection, clientId: number): boolean {
    const pins = this.#of(server);
    if (pins === undefined) return false;
    for (const pin of pins.values())
      if (pin.clientId !== clientId && pin.deadline === undefined) return true;
    return false;
  }

  /** The connections that count as leased only until a deadline. */
  get unused(): Iterable<ServerConnection> {
    return this.#entries().flatMap(([server, { deadline }]) => (deadline ? [server] : []));
  }

  reasonsOf(clientId: number): Iterable<PinReason> {
    return this.#entries().flatMap(([, pin]) => (pin.clientId === clientId ? [pin.reason] : []));
  }

  /** Runs on each acquire and release, so it avoids the lookup if it can. */
  #of(server: ServerConnection): Map<PinReason, Pin> | undefined {
    return this.#pins.size === 0 ? undefined : this.#pins.get(server);
  }

  *#entries(): Generator<readonly [ServerConnection, Pin]> {
    for (const [server, pins] of this.#pins) for (const pin of pins.values()) yield [server, pin];
  }
}
