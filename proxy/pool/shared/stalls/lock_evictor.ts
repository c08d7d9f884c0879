/**
 * Evicts statements that wait for a lock on connections of the stall reserve. The server cancels them,
 * and their sessions send them again. One lock check runs at a time.
 */
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { Backend } from "../../../server/backend.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { Sample } from "./stall_tracker.ts";

/** From the first sample, which is taken up to one sampling interval after the statement began. */
const FIRST_CHECK_MS = 50;
/** A statement that is merely slow is checked at doubling intervals, up to this one. */
const CHECK_INTERVAL_MAX_MS = 1000;
const RETRY_AFTER_ERROR_MS = 2000;

export interface LockChecks {
  /** Runs `work` soon, even if the pool is exhausted. */
  withConnection(work: (backend: Backend) => Promise<void>): Promise<void>;
  /** Brings the model of the catalogs up to date. A background poll may find no free connection. */
  updateModel(backend: Backend): Promise<void>;
  /** See `cancelLockWaits`. */
  cancelLockWaits(backend: Backend, pids: number[]): Promise<ReadonlySet<number>>;
  onEvicted(pid: number, queryId: string): void;
  onError(error: Error): void;
}

/** A statement that may be evictable, on a connection of the reserve. */
export interface EvictionTarget {
  readonly server: ServerConnection;
  readonly sample: Sample;
  /** It stalled or was evicted the last time. */
  readonly isSlow: boolean;
  /** Whether a current model of the catalogs shows that it reaches no stored code. */
  readonly isConfirmed: boolean;
  /** Prepares for a cancel. The result must be called with whether the statement was canceled. */
  begin(): (isCanceled: boolean) => void;
}

type EvictorDeps = {
  readonly checks: LockChecks;
  clock(): number;
  targets(): readonly EvictionTarget[];
};

export class LockEvictor {
  readonly #deps: EvictorDeps;
  readonly #nextCheckAt = new WeakMap<Sample, number>();
  /** Infinite while a check runs. */
  #pausedUntil = Number.NEGATIVE_INFINITY;
  /** The connections that the running check may signal, and what waits for its end. */
  readonly #signaled = new Map<ServerConnection, (() => void) | undefined>();

  constructor(deps: EvictorDeps) {
    this.#deps = deps;
  }

  /** Call after each sample while clients wait. */
  check(): void {
    const { checks, clock } = this.#deps;
    if (clock() < this.#pausedUntil || this.#dueTargets().length === 0) return;
    this.#pausedUntil = Number.POSITIVE_INFINITY;
    checks
      .withConnection((backend) => this.#evict(backend))
      .then(
        () => {
          this.#pausedUntil = Number.NEGATIVE_INFINITY;
        },
        (error: Error) => {
          this.#pausedUntil = clock() + RETRY_AFTER_ERROR_MS;
          checks.onError(error);
        },
      );
  }

  #dueTargets(): readonly EvictionTarget[] {
    const now = this.#deps.clock();
    const dueAt = ({ sample, isSlow }: EvictionTarget) =>
      this.#nextCheckAt.get(sample) ?? sample.since + (isSlow ? 0 : FIRST_CHECK_MS);
    return this.#deps.targets().filter((each) => now >= dueAt(each));
  }

  async #evict(backend: Backend): Promise<void> {
    const { checks, clock } = this.#deps;
    await checks.updateModel(backend);
    const now = clock();
    const due = this.#dueTargets();
    for (const { sample } of due)
      this.#nextCheckAt.set(sample, now + Math.min(now - sample.since, CHECK_INTERVAL_MAX_MS));
    const targets = due.filter(
      ({ server, isConfirmed }) => isConfirmed && isSameServer(server.backend, backend),
    );
    if (targets.length === 0) return;

    for (const { server } of targets) this.#signaled.set(server, undefined);
    const evictions = targets.map(({ server, begin }) => ({ server, end: begin() }));
    const pids = targets.map(({ server }) => server.backend.processId);
    let canceled: ReadonlySet<number> = new Set(pids);
    try {
      canceled = await checks.cancelLockWaits(backend, pids);
      for (const { server, sample } of targets)
        if (canceled.has(server.backend.processId))
          checks.onEvicted(server.backend.processId, sample.queryId);
    } catch (error) {
      // Without a response, the signals may still arrive.
      if (error instanceof BackendRefused) canceled = new Set();
      else for (const { server } of targets) server.markOutdated();
      throw error;
    } finally {
      const releases = [...this.#signaled.values()];
      this.#signaled.clear();
      for (const { server, end } of evictions) end(canceled.has(server.backend.processId));
      for (const release of releases) release?.();
    }
  }

  /** If so, the connection must not get another statement yet. */
  maySignal(server: ServerConnection): boolean {
    return this.#signaled.size > 0 && this.#signaled.has(server);
  }

  /** Calls `release` when the check that `maySignal` the connection has ended. */
  afterCheck(server: ServerConnection, release: () => void): void {
    this.#signaled.set(server, release);
  }
}

/** After an address change, or with a list of hosts, a pool can have connections to several servers. */
const isSameServer = (one: Backend, other: Backend): boolean =>
  one.server === other.server && one.address?.hostname === other.address?.hostname;
