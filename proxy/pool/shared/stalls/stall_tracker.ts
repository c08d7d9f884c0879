/**
 * Detects that stalled statements hold half of a pool, and records by query ID which statements are slow.
 * Connections are sampled only while clients wait, so a pool without stalls pays nothing per statement.
 */
import { GenerationalCache } from "../../../util/generational_cache.ts";
import type { PoolLimits } from "../pool_limits.ts";
import { type Backoff, nextBackoff } from "./backoff.ts";

/** A statement is stalled after this time without a response. */
const STALL_MS = 750;
/** A transaction that has not stalled within this time counts as quick, since it may stay idle for long. */
const QUICK_AFTER_MS = 2 * STALL_MS;
/** The share of the reserve that statements may hold if they are not known to be quick. */
const UNKNOWN_SHARE = 0.75;
const OUTCOMES_MAX = 4096;

type Connection = { readonly acquireId: number };
type Holder = { readonly statement?: { readonly queryId: string | undefined } };
type Holders = ReadonlyMap<Connection, Holder | undefined>;
type StallLimits = Pick<PoolLimits, "size" | "stallReserve" | "stalledLoan">;
/** The statement that a connection runs, and when it was first seen there. */
export type Sample = {
  readonly acquireId: number;
  readonly queryId: string;
  readonly since: number;
};
/** How a statement last ended during this stall. It has a backoff if it was evicted. */
type Outcome = "quick" | "slow" | Backoff;
/** `queryId` is that of the statement that acquired the connection. It stands for its transaction. */
type Grant = {
  readonly queryId: string;
  readonly at: number;
  readonly isReserve: boolean;
  readonly isKnownQuick: boolean;
  hasStalled: boolean;
};

export class StallTracker {
  /** The connections that stalled statements hold. 0 unless they are enough to activate the reserve. */
  stalledCount = 0;
  /** One connection for each stalled one, up to stall_reserve_size. */
  reserveSize = 0;
  #samples = new Map<Connection, Sample>();
  readonly #grants = new Map<Connection, Grant>();
  /** Statements that are stalled now, and those that began the stalled transactions in half of the reserve. */
  readonly #stalledIds = new Set<string>();
  readonly #outcomes = new GenerationalCache<Outcome>({ countMax: OUTCOMES_MAX });

  /** Call several times a second during a stall, or while clients wait. */
  sample(holders: Holders, limits: StallLimits, now: number): void {
    this.#samples = this.#samplesOf(holders, now);
    this.#stalledIds.clear();
    for (const { queryId, since } of this.#samples.values())
      if (now - since >= STALL_MS) this.#stalledIds.add(queryId);
    for (const queryId of this.#stalledIds) this.#outcomes.set(queryId, "slow");
    this.#sampleGrants(holders, now);

    // Each execution of a slow statement need not prove again that it stalls.
    const slow = [...this.#samples.values()].filter((each) => this.isSlow(each.queryId));
    const count = slow.length + limits.stalledLoan;
    this.stalledCount = count >= limits.size / (this.stalledCount > 0 ? 4 : 2) ? count : 0;
    this.reserveSize = Math.min(this.stalledCount, limits.stallReserve);
    if (this.stalledCount === 0) this.#forgetOutcomes();
  }

  #samplesOf(holders: Holders, now: number): Map<Connection, Sample> {
    const samples = new Map<Connection, Sample>();
    for (const [connection, holder] of holders) {
      const queryId = holder?.statement?.queryId;
      if (queryId === undefined) continue;
      const { acquireId } = connection;
      const last = this.#samples.get(connection);
      const isSame = last?.acquireId === acquireId && last.queryId === queryId;
      samples.set(connection, isSame ? last : { acquireId, queryId, since: now });
    }
    return samples;
  }

  #sampleGrants(holders: Holders, now: number): void {
    const stalledInReserve = new Map<string, number>();
    for (const [connection, grant] of this.#grants) {
      const sample = this.#samples.get(connection);
      const isStalled = now - (sample?.since ?? now) >= STALL_MS;
      grant.hasStalled ||= isStalled;
      // A block keeps a normal connection after SET LOCAL, with which quick blocks begin too.
      const isLaterStatement = isStalled && !grant.isReserve && sample?.queryId !== grant.queryId;
      if (holders.get(connection) === undefined || isLaterStatement)
        this.#grants.delete(connection);
      else if (!grant.hasStalled && now - grant.at >= QUICK_AFTER_MS) this.onReleased(connection);
      else if (isStalled && grant.isReserve)
        stalledInReserve.set(grant.queryId, (stalledInReserve.get(grant.queryId) ?? 0) + 1);
    }
    for (const [queryId, count] of stalledInReserve)
      if (count >= this.reserveSize / 2) this.#stalledIds.add(queryId);
  }

  #forgetOutcomes(): void {
    this.#grants.clear();
    this.#outcomes.clear();
  }

  /** Called instead of `sample` when there is nothing to protect. */
  reset(): void {
    if (this.#samples.size === 0 && this.stalledCount === 0) return;
    this.stalledCount = this.reserveSize = 0;
    this.#samples.clear();
    this.#stalledIds.clear();
    this.#forgetOutcomes();
  }

  sampleOf(connection: Connection): Sample | undefined {
    return this.#samples.get(connection);
  }

  /** Whether the statement stalled or was evicted the last time. */
  isSlow(queryId: string): boolean {
    return (this.#outcomes.get(queryId) ?? "quick") !== "quick";
  }

  mayUseReserve(queryId: string, now: number): boolean {
    const outcome = this.#outcomes.get(queryId);
    if (outcome === "slow" || this.#stalledIds.has(queryId)) return false;
    if (outcome === "quick") return true;
    if (outcome !== undefined && now < outcome.until) return false;
    // It may stall and not be evictable, so neither it nor all such statements may take the whole reserve.
    let room = Math.ceil(this.reserveSize * UNKNOWN_SHARE);
    for (const grant of this.#grants.values())
      if (grant.isReserve && (grant.queryId === queryId || (!grant.isKnownQuick && --room === 0)))
        return false;
    return true;
  }

  /** Call for each connection that is granted during a stall. */
  onGranted(connection: Connection, queryId: string, isReserve: boolean, now: number): void {
    const isKnownQuick = this.#outcomes.get(queryId) === "quick";
    this.#grants.set(connection, { queryId, at: now, isReserve, isKnownQuick, hasStalled: false });
  }

  /** Call before `onReleased`. An earlier statement of the block, such as SET LOCAL, is not at fault. */
  onEvicted(connection: Connection, queryId: string, now: number): void {
    const last = this.#outcomes.get(queryId);
    this.#outcomes.set(queryId, nextBackoff(typeof last === "object" ? last : undefined, now));
    const grant = this.#grants.get(connection);
    if (grant?.queryId === queryId) this.#grants.delete(connection);
    else if (grant !== undefined) grant.hasStalled = false;
  }

  /** Returns whether more statements may use the reserve now. */
  onReleased(connection: Connection): boolean {
    const grant = this.#grants.get(connection);
    if (grant === undefined) return false;
    this.#grants.delete(connection);
    const { queryId, hasStalled } = grant;
    const wasQuick = this.#outcomes.get(queryId) === "quick";
    if (!hasStalled) this.#outcomes.set(queryId, "quick");
    // Quick transactions may begin with the same statement, so it gets a second chance.
    else if (wasQuick) this.#outcomes.delete(queryId);
    else this.#outcomes.set(queryId, "slow");
    return !grant.isKnownQuick;
  }
}
