/**
 * Keeps the result of a catalog read for as long as no transaction with an ID ends on the server.
 * Comparing snapshots reads no table, so its cost does not depend on the size of the catalogs.
 */
import type { CatalogQuery, CatalogRead } from "./catalog_read.ts";

/** An SQL expression: `xmin:xmax:xip_list`. */
export const currentSnapshot = "txid_current_snapshot()::text";
const snapshotSql = `SELECT ${currentSnapshot}`;

/** After a read that found new commits, another one within this time would probably find more. */
const BUSY_MS = 1500;

export type WithSnapshot = {
  /** That of the read's first query. Null if the server has no transaction IDs. */
  readonly snapshot: string | null;
};

/**
 * Whether each later commit changes the snapshot. Otherwise an older transaction is in progress,
 * and the list may omit it: it is empty on a standby, and never has the reader's own transaction.
 */
const isComplete = (snapshot: string | null): boolean => /^(\d+):\1:$/.test(snapshot ?? "");

export class SnapshotCache<Result extends WithSnapshot> {
  readonly #clock: () => number;
  last: Result | undefined;
  #busyUntil = Number.NEGATIVE_INFINITY;

  constructor(clock: () => number) {
    this.#clock = clock;
  }

  /** The last result, if it is still valid. Takes one query at most. */
  *validate(): CatalogRead<Result | undefined> {
    const { last } = this;
    if (last === undefined || !isComplete(last.snapshot) || this.#clock() < this.#busyUntil)
      return undefined;
    return (yield snapshotSql) === last.snapshot ? last : undefined;
  }

  *read(readAgain: (last: Result | undefined) => CatalogRead<Result>): CatalogRead<Result> {
    const valid = yield* this.validate();
    if (valid !== undefined) return valid;
    const result = yield* readAgain(this.last);
    if (this.last !== undefined && result.snapshot !== this.last.snapshot)
      this.#busyUntil = this.#clock() + BUSY_MS;
    this.last = result;
    return result;
  }
}

/** Lets reads that start together share the query of the snapshot. */
export function sharingSnapshot(query: CatalogQuery): CatalogQuery {
  let snapshot: Promise<string> | undefined;
  return (sql) => {
    if (sql !== snapshotSql) return query(sql);
    snapshot ??= query(sql);
    return snapshot;
  };
}
