/**
 * Watches the sizes of the tables that approved plans scan. PostgreSQL keeps a generic plan until the
 * next ANALYZE, however much an import has added since.
 */
import type { ApprovedPlan, WatchedTable } from "../session/statements/plan_approval.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import { TABLE_SIZES_SQL } from "./catalog_facts.ts";
import type { PlanTransaction } from "./plan_transaction.ts";

const POLL_INTERVAL_MS = 2000;
/** With many tables, this limits the polls to about 1% of a server core. */
const INTERVAL_PER_TABLE_MS = 4;
const INTERVAL_MAX_MS = 8000;
/** No plan is shared on an older measurement. */
const AGE_MAX_MS = 10_000;
/** A table is polled for this long after its last use. */
const ACTIVE_MS = 30_000;
const TABLES_MAX = 20_000;

/** The offset lets a table with few pages change by a few. */
const isTwofold = (a: number, b: number): boolean => Math.max(a, b) + 2 >= 2 * (Math.min(a, b) + 2);

export const versionOf = (tables: readonly WatchedTable[]): number =>
  tables.reduce((sum, { version }) => sum + version, 0);

export type SizeState = "same" | "changed" | "unknown";

/** One per pool. */
export class TableSizes {
  readonly #clock: () => number;
  readonly #byKey = new GenerationalCache<WatchedTable>({ countMax: TABLES_MAX });
  readonly #active = new Set<WatchedTable>();
  #polledAt = Number.NEGATIVE_INFINITY;

  constructor(clock: () => number) {
    this.#clock = clock;
  }

  /** Counts as a use of the plan's tables. */
  stateOf(
    { tables, tablesVersion }: Pick<ApprovedPlan, "tables" | "tablesVersion">,
    now: number,
  ): SizeState {
    let isKnown = true;
    for (const table of tables) {
      if (now - table.usedAt >= POLL_INTERVAL_MS) this.#activate(table, now);
      isKnown &&= now - table.measuredAt < AGE_MAX_MS;
    }
    if (versionOf(tables) !== tablesVersion) return "changed";
    return isKnown ? "same" : "unknown";
  }

  #activate(table: WatchedTable, now: number): void {
    table.usedAt = now;
    this.#active.add(table);
  }

  /** Returns true to one caller, which must run `poll`. */
  takePoll(now: number): boolean {
    const { size } = this.#active;
    const intervalMs = Math.min(
      Math.max(POLL_INTERVAL_MS, size * INTERVAL_PER_TABLE_MS),
      INTERVAL_MAX_MS,
    );
    if (now - this.#polledAt < intervalMs || size === 0) return false;
    this.#polledAt = now;
    return true;
  }

  async poll(transaction: PlanTransaction): Promise<void> {
    const now = this.#clock();
    for (const table of this.#active)
      if (now - table.usedAt > ACTIVE_MS) this.#active.delete(table);
    await this.#measure(transaction, [...this.#active]);
  }

  /** The tables with these keys, recently measured. Undefined if one is locked or missing. */
  async watch(
    transaction: PlanTransaction,
    keys: readonly string[],
  ): Promise<readonly WatchedTable[] | undefined> {
    const now = this.#clock();
    const tables = keys.map((key) => this.#tableOf(key));
    const outdated = () => tables.filter(({ measuredAt }) => now - measuredAt >= POLL_INTERVAL_MS);
    await this.#measure(transaction, outdated());
    return outdated().length === 0 ? tables : undefined;
  }

  #tableOf(key: string): WatchedTable {
    const never = Number.NEGATIVE_INFINITY;
    const table = this.#byKey.get(key) ?? {
      ...{ key, version: 0, pages: 0, analyzedPages: 0 },
      ...{ measuredAt: never, usedAt: never },
    };
    this.#byKey.set(key, table);
    return table;
  }

  async #measure(transaction: PlanTransaction, tables: readonly WatchedTable[]): Promise<void> {
    if (tables.length === 0) return;
    const byKey = Map.groupBy(tables, ({ key }) => key);
    const rows = await transaction.queryCatalog(TABLE_SIZES_SQL, JSON.stringify([...byKey.keys()]));
    for (const [key = "", ...sizes] of rows) {
      const [pages = 0, analyzedPages = 0] = sizes.map(Number);
      for (const table of byKey.get(key) ?? []) {
        table.measuredAt = this.#clock();
        if (isTwofold(pages, table.pages) || isTwofold(analyzedPages, table.analyzedPages))
          Object.assign(table, { pages, analyzedPages, version: table.version + 1 });
      }
    }
  }
}
