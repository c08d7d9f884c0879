/** Runs a read of the catalogs step by step, as a session gets the results of its queries. */
import type { NodeId } from "../../../core/base/state.ts";
import type { CatalogRead } from "../catalog_read.ts";
import type { DatabaseModel } from "../database_model.ts";

/** A read that was abandoned for this long starts again, and a result expires. */
const STALE_MS = 10_000;

type Result = DatabaseModel | undefined;

export class SessionRead {
  readonly #read: CatalogRead<Result>;
  /** All queries must see the same server. */
  readonly node: NodeId;
  /** Whether it sees the catalogs as only this transaction does. */
  readonly isPrivate: boolean;
  #step: IteratorResult<string, Result>;
  #activeAt: number;

  constructor(read: CatalogRead<Result>, node: NodeId, isPrivate: boolean, now: number) {
    this.#read = read;
    this.node = node;
    this.isPrivate = isPrivate;
    this.#activeAt = now;
    this.#step = this.#advance("");
  }

  /** The next query; undefined after the last. */
  get sql(): string | undefined {
    return this.#step.done ? undefined : this.#step.value;
  }

  get model(): Result {
    return this.#step.done ? this.#step.value : undefined;
  }

  isStale(now: number): boolean {
    return now - this.#activeAt >= STALE_MS;
  }

  onResult(value: string, now: number): void {
    this.#activeAt = now;
    this.#step = this.#advance(value);
  }

  close(): void {
    this.#read.return(undefined);
  }

  /** The statement is waiting, so pauses are skipped. */
  #advance(value: string): IteratorResult<string, Result> {
    for (;;) {
      const step = this.#read.next(value);
      if (step.done) return step;
      if (step.value !== undefined) return { done: false, value: step.value };
    }
  }
}
