/**
 * Client slots, which correspond to the child processes of Pgpool-II. A session needs a slot, and there are
 * `num_init_children`. Without a free slot a client waits.
 */
import { type VirtualPidOptions, VirtualPids } from "../../server/virtual_pids.ts";

export type SlotActivity =
  | "Wait for connection"
  | "Wait for server connection"
  | "Connecting"
  | "Idle"
  | "Idle in transaction"
  | "Execute command";

export class Slot {
  readonly index: number;
  /** A unique number that SHOW prints as the child pid. Changes when the slot is recycled. */
  pid: number;
  startedAt: number;
  /** Sessions completed since the slot was created or recycled. */
  clientCount: number;
  /** When the last session ended; 0 before the first. */
  lastUsedAt: number;

  constructor({ index, pid, startedAt, clientCount, lastUsedAt }: SlotRecord) {
    this.index = index;
    this.pid = pid;
    this.startedAt = startedAt;
    this.clientCount = clientCount ?? 0;
    this.lastUsedAt = lastUsedAt ?? 0;
  }
}

/** The data of a slot that moves to another engine. */
export type SlotRecord = {
  readonly index: number;
  readonly pid: number;
  readonly startedAt: number;
  readonly clientCount?: number;
  readonly lastUsedAt?: number;
};

export type SlotHolder = {
  readonly slotTakenAt: number;
  /** When it was last seen idle. */
  readonly idleSeenAt: number;
};

/**
 * Whether long-lived idle clients, such as an application's pool, hold all slots. A client running
 * one long statement does not count, since it may disconnect afterwards.
 */
export const areHeldIndefinitely = (
  holders: readonly (SlotHolder | undefined)[],
  before: number,
): boolean =>
  holders.every(
    (holder) => holder !== undefined && holder.slotTakenAt < before && holder.idleSeenAt > before,
  );

type Waiter = {
  readonly client: object | undefined;
  /** When the client began to wait; infinite when another engine waits. */
  readonly since: number;
  readonly admit: (slot: Slot) => void;
};

type Reservation = { readonly client: object; readonly slot: Slot };

export class Slots {
  readonly #all: Slot[];
  readonly #free: Slot[];
  readonly #onWait: (() => void) | undefined;
  readonly #ignoresBlock: ((client: object | undefined) => boolean) | undefined;
  /** Free slots whose pid is already logged for newly connected clients. */
  readonly #reserved: Reservation[] = [];
  readonly #waiting = new Set<Waiter>();
  /** How many of these are other engines. */
  #requests = 0;
  #nextPid: number;
  readonly #virtualPids: VirtualPids;
  /** Nesting depth of `block`. */
  #blockCount = 0;

  constructor(options: {
    readonly count: number;
    readonly firstPid: number;
    readonly now: number;
    /** The slots of this engine, if there are several engines. */
    readonly given?: readonly SlotRecord[] | undefined;
    readonly virtualPids?: VirtualPidOptions;
    /** Called when a client has to wait, or waiters remain after `unblock`. */
    readonly onWait?: () => void;
    /** Whether this client may acquire a slot while others are blocked. */
    readonly ignoresBlock?: (client: object | undefined) => boolean;
  }) {
    const { count, firstPid, now, given, onWait } = options;
    this.#all =
      given?.map((record) => new Slot(record)) ??
      Array.from(
        { length: count },
        (_, index) => new Slot({ index, pid: firstPid + index, startedAt: now }),
      );
    this.#nextPid = firstPid + count;
    this.#virtualPids = new VirtualPids(options.virtualPids);
    this.#free = [...this.#all].reverse();
    this.#onWait = onWait;
    this.#ignoresBlock = options.ignoresBlock;
  }

  get all(): readonly Slot[] {
    return this.#all;
  }

  /** Gives at most `count` free slots to another engine. */
  donate(count: number): readonly SlotRecord[] {
    const missing = Math.max(0, count - this.#free.length);
    for (const { slot } of this.#reserved.splice(0, missing)) this.#free.push(slot);
    return this.#free.splice(0, count).map((slot) => this.#remove(slot));
  }

  /** Gives a slot to another engine after the current waiters are served. */
  donateWhenFree(): Promise<SlotRecord> {
    return new Promise((resolve) => {
      this.#requests++;
      const admit = (slot: Slot) => {
        this.#requests--;
        resolve(this.#remove(slot));
      };
      this.#waiting.add({ client: undefined, since: Number.POSITIVE_INFINITY, admit });
      this.#admit();
    });
  }

  #remove(slot: Slot): SlotRecord {
    this.#all.splice(this.#all.indexOf(slot), 1);
    return { ...slot };
  }

  /** Adds slots of another engine. */
  adopt(records: readonly SlotRecord[]): void {
    const taken = records.map((record) => new Slot(record));
    this.#all.push(...taken);
    this.#free.push(...taken);
    this.#admit();
  }

  get freeCount(): number {
    return this.#free.length + this.#reserved.length;
  }

  get busyCount(): number {
    return this.all.length - this.freeCount;
  }

  /** Whether clients wait although slots may be free. */
  get isBlocked(): boolean {
    return this.#blockCount > 0;
  }

  get waitingCount(): number {
    return this.#waiting.size - this.#requests;
  }

  /** Enqueue time of the oldest waiting client; Infinity if none. */
  get waitingSince(): number {
    for (const { since } of this.#waiting) if (since < Number.POSITIVE_INFINITY) return since;
    return Number.POSITIVE_INFINITY;
  }

  /** The clients that have waited for a slot since before this time. */
  waitersBefore(time: number): ReadonlySet<object | undefined> {
    return new Set(
      [...this.#waiting].filter(({ since }) => since < time).map(({ client }) => client),
    );
  }

  /** Tentatively reserves a slot, and returns its pid for the new client's log lines. */
  reserve(client: object): number {
    const slot = this.#free.pop();
    if (slot === undefined) return this.#nextPid++;
    this.#reserved.push({ client, slot });
    return slot.pid;
  }

  /** A client ID. It is also the pid of a client that needs no slot. */
  newVirtualPid(): number {
    return this.#virtualPids.next();
  }

  /** The client disconnected before acquiring a slot, or needs none. */
  unreserve(client: object): void {
    const slot = this.#takeReserved(client);
    if (slot !== undefined) this.#free.push(slot);
  }

  #takeReserved(client: object | undefined): Slot | undefined {
    const reserved = this.#reserved;
    const at = reserved.findIndex((each) => each.client === client);
    if (at < 0) return undefined;
    return (at === 0 ? reserved.shift() : reserved.splice(at, 1)[0])?.slot;
  }

  /** Waits in FIFO order if no slot is free. Rejects with the signal's reason. */
  acquire(signal: AbortSignal, client?: object, now = 0): Promise<Slot> | Slot {
    if (signal.aborted) return Promise.reject(signal.reason as Error);
    const slot = this.#tryAcquire(client);
    if (slot !== undefined) return slot;
    return new Promise((resolve, reject) => {
      const onAbort = () => {
        this.#waiting.delete(waiter);
        reject(signal.reason as Error);
      };
      const waiter: Waiter = {
        client,
        since: now,
        admit: (given) => {
          signal.removeEventListener("abort", onAbort);
          resolve(given);
        },
      };
      this.#waiting.add(waiter);
      this.#onWait?.();
      signal.addEventListener("abort", onAbort, { once: true });
    });
  }

  release(slot: Slot, now: number): void {
    slot.lastUsedAt = now;
    slot.clientCount++;
    this.#free.push(slot);
    this.#admit();
  }

  /** Makes all new clients wait until the matching `unblock`. */
  shut(): void {
    this.#blockCount++;
  }

  open(): void {
    this.#blockCount--;
    this.#admit();
    if (this.waitingCount > 0) this.#onWait?.();
  }

  #admit(): void {
    if (this.#waiting.size === 0) return;
    for (const waiter of this.#waiting) {
      if (this.freeCount === 0) return;
      const slot = this.#tryAcquire(waiter.client);
      if (slot === undefined) continue;
      this.#waiting.delete(waiter);
      waiter.admit(slot);
    }
  }

  /**
   * Prefers the client's reservation, then a free slot, then another client's reservation.
   * Undefined if it must wait.
   */
  #tryAcquire(client: object | undefined): Slot | undefined {
    if (this.#blockCount > 0 && this.#ignoresBlock?.(client) !== true) return undefined;
    return this.#takeReserved(client) ?? this.#free.pop() ?? this.#reserved.shift()?.slot;
  }

  /** Emulates a child process restart. */
  recycle(slot: Slot, now: number): void {
    slot.pid = this.#nextPid++;
    slot.startedAt = now;
    slot.clientCount = 0;
    slot.lastUsedAt = 0;
  }

  isFree(slot: Slot): boolean {
    return this.#free.includes(slot) || this.#reserved.some((each) => each.slot === slot);
  }
}
