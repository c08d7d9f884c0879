/**
 * A client's idle time, and its entry in the set of clients whose timeouts are checked between
 * ticks. Idle clients stay out of that set until a timeout is near, so they cost no CPU.
 */
import type { ChangingSet } from "../util/changing_set.ts";

export class TimeoutWatch<Client> {
  readonly client: Client;
  readonly #watched: ChangingSet<TimeoutWatch<Client>>;
  indexInSet = -1;
  /** The first check that found the client idle, so no timeout expires early. */
  idleSince: number | undefined;

  constructor(client: Client, watched: ChangingSet<TimeoutWatch<Client>>) {
    this.client = client;
    this.#watched = watched;
  }

  /** Reads no clock, since every request calls it. */
  onClientData(): void {
    if (this.idleSince === undefined) return;
    this.idleSince = undefined;
    this.#watched.add(this);
  }

  /** Returns the idle time in milliseconds. */
  sample(isActive: boolean, now: number): number {
    this.idleSince = isActive ? undefined : (this.idleSince ?? now);
    return now - (this.idleSince ?? now);
  }
}
