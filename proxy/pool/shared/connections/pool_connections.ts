/** Records which connections a pool has, and who holds each. It neither opens nor closes them. */
import type { Clock } from "../../../../core/base/ports.ts";
import type { Borrower } from "../borrower.ts";
import { bestIndex, lastAssignableIndex } from "./connection_choice.ts";
import { Pins } from "./pins.ts";
import type { ServerConnection } from "./server_connection.ts";

export class PoolConnections {
  readonly #clock: Clock;
  readonly #idle: ServerConnection[] = [];
  /** Idle connections keep their entry, since Map insertion and deletion allocate. */
  readonly #holders = new Map<ServerConnection, Borrower | undefined>();
  readonly pins = new Pins();
  connectingCount = 0;
  /** Whether one of those will replace the pool's only connection. */
  isReplacing = false;
  /** Dedicated login connections that count toward the limits. */
  loginCount = 0;
  /** The connection that was opened last; it may be closed by now. */
  newest: ServerConnection | undefined;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** All connections that count toward the limits. */
  get size(): number {
    return this.#holders.size + this.connectingCount + this.loginCount;
  }
  get openCount(): number {
    return this.#holders.size;
  }
  get hasOpen(): boolean {
    return this.#holders.size > 0;
  }
  get isConnecting(): boolean {
    return this.connectingCount > 0;
  }
  get idleCount(): number {
    return this.#idle.length;
  }
  get leasedCount(): number {
    return this.#holders.size - this.#idle.length;
  }
  /** Most recently used last. */
  get idle(): readonly ServerConnection[] {
    return this.#idle;
  }
  /** Each open connection, and its borrower unless it is idle. */
  get holders(): ReadonlyMap<ServerConnection, Borrower | undefined> {
    return this.#holders;
  }
  get borrowers(): readonly Borrower[] {
    return [...this.#holders.values()].filter((borrower) => borrower !== undefined);
  }

  /** The idle ones come first. */
  *[Symbol.iterator](): Generator<ServerConnection> {
    yield* this.#idle;
    for (const [server, borrower] of this.#holders) if (borrower !== undefined) yield server;
  }

  has(server: ServerConnection): boolean {
    return this.#holders.has(server);
  }

  hasIdleWith({ key }: Borrower["settings"]): boolean {
    return this.#idle.some(({ state }) => state.settings.key === key);
  }

  /** The index in `idle` of the best connection that the borrower may get; -1 if none. */
  bestIdleIndex(borrower: Borrower): number {
    const at = bestIndex(this.#idle, borrower);
    return at >= 0 || this.#idle.length === 0
      ? at
      : lastAssignableIndex(this.#idle, borrower, this.#clock());
  }

  /**
   * The connection that the borrower would acquire; undefined if uncertain. With none idle this is a
   * guess, which is safe because a statement is rerouted after waiting.
   */
  peek(borrower: Borrower): ServerConnection | undefined {
    if (this.#idle.length === 0) return this.newest;
    const server = this.#idle[this.bestIdleIndex(borrower)];
    return server?.state.canApply(borrower.settings) ? server : undefined;
  }

  /** The connection that the borrower needs for currval(), if an internal query holds it. */
  neededBy({ affinity }: Borrower): ServerConnection | undefined {
    if (affinity?.needsPreferred !== true) return undefined;
    for (const [server, holder] of this.#holders)
      if (holder?.isInternal && server.acquireId === affinity.preferredAcquireId) return server;
    return undefined;
  }

  /** Leases the connection at this index of `idle`. */
  leaseIdle(at: number, borrower: Borrower): void {
    const idle = this.#idle;
    this.#holders.set(idle[at] as ServerConnection, borrower);
    if (at === idle.length - 1) idle.pop();
    else idle.splice(at, 1);
  }

  /** Passes a leased connection to another borrower. */
  transfer(server: ServerConnection, borrower: Borrower): void {
    this.#holders.set(server, borrower);
  }

  /** The connection is new or has been released. */
  addIdle(server: ServerConnection): void {
    if (this.#holders.get(server)?.isPoll) this.#idle.splice(-1, 0, server);
    else {
      server.idleSince = this.#clock();
      this.#idle.push(server);
    }
    this.#holders.set(server, undefined);
  }

  /** The borrower of `ended` holds `server` instead. */
  replace(ended: ServerConnection, server: ServerConnection): void {
    this.#holders.set(server, this.#holders.get(ended));
    this.#holders.delete(ended);
    const pin = this.pins.remove(ended, "currval");
    if (pin !== undefined) this.pins.add(server, pin); // or its waiter would never be served
    this.pins.removeAll(ended);
    this.newest = server;
  }

  /** Returns false if the pool did not have the connection. */
  remove(server: ServerConnection): boolean {
    const at = this.#idle.indexOf(server);
    if (at >= 0) this.#idle.splice(at, 1);
    this.pins.removeAll(server);
    return this.#holders.delete(server);
  }
}
