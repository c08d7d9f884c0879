/**
 * A client's idle time, and its entry in the set of clients whose timeouts are checked between
 * ticks. Idle clients stay out of that set until a timeout is near, so they cost no CPU.
 */
import type { ChangingSet } from "../../util/changing_set.ts";

export class IdleTracker<Client> {
  readonly client: Client;
  readonly #watched: ChangingSet<IdleTracker<Client>>;
  indexInSet = -1;
  /** The time of the client's last message in milliseconds, by the engine's coarse clock. */
  lastReceivedAt: number;
  #receivedAtLastTick = 0;
  /** The first check that found the client idle, so no timeout expires early. */
  #idleSince: number | undefined;
  /** The last time when the client was seen idle while others waited for a slot. */
  idleSeenAt = 0;

  constructor(client: Client, watched: ChangingSet<IdleTracker<Client>>, coarseNow: number) {
    this.client = client;
    this.#watched = watched;
    this.lastReceivedAt = coarseNow;
  }

  /** A move to another server does not restart the idle time. */
  inherit(previous: IdleTracker<Client>): void {
    this.lastReceivedAt = previous.lastReceivedAt;
    this.#idleSince = previous.#idleSince;
  }

  /** Reads no clock, since every request calls it. */
  onClientData(coarseNow: number): void {
    this.lastReceivedAt = coarseNow;
    if (this.#idleSince === undefined) return;
    this.#idleSince = undefined;
    this.#watched.add(this);
  }

  /** Returns whether the client has sent data since the last tick. */
  tick(): boolean {
    const wasActive = this.lastReceivedAt !== this.#receivedAtLastTick;
    this.#receivedAtLastTick = this.lastReceivedAt;
    return wasActive;
  }

  /** Returns the idle time in milliseconds. */
  sample(isActive: boolean, now: number): number {
    this.#idleSince = isActive ? undefined : (this.#idleSince ?? now);
    return now - (this.#idleSince ?? now);
  }
}
