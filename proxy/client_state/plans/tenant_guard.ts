/**
 * Decides whether a scan is recent enough to share plans between session-level tenants. It can miss
 * an IMMUTABLE function that was just created directly on the server, and a plan that embeds a tenant
 * would expose its rows. So the code version is checked each second while tenants share connections,
 * and again when a statement names a relation for the first time. Until then, plans are discarded.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";

const REFRESH_AFTER_MS = 1000;
const TTL_MS = 2000;
const NAMES_MAX = 100_000;

export interface RefreshableScan {
  /** When the last successful version check started. */
  readonly refreshedAt: number;
  refresh(): void;
}

export class TenantGuard {
  readonly #clock: () => number;
  /** Undefined until tenants share a connection. */
  #relations: Set<string> | undefined;
  /** Only a check that started later counts. */
  #newRelationAt = Number.NEGATIVE_INFINITY;

  constructor(clock: () => number) {
    this.#clock = clock;
  }

  onStatement({ readTables, writtenTables }: StatementAnalysis): void {
    if (this.#relations === undefined) return;
    for (const { name } of readTables) this.#onRelation(this.#relations, name);
    for (const { name } of writtenTables) this.#onRelation(this.#relations, name);
  }

  #onRelation(relations: Set<string>, name: string): void {
    if (relations.has(name)) return;
    if (relations.size >= NAMES_MAX) relations.clear();
    relations.add(name);
    this.#newRelationAt = this.#clock();
  }

  /** Also starts the next check when it is due. */
  trusts(scan: RefreshableScan): boolean {
    const now = this.#clock();
    if (this.#relations === undefined) {
      this.#relations = new Set();
      this.#newRelationAt = now;
    }
    const { refreshedAt } = scan;
    const age = refreshedAt > this.#newRelationAt ? now - refreshedAt : Number.POSITIVE_INFINITY;
    if (age >= REFRESH_AFTER_MS) scan.refresh();
    return age < TTL_MS;
  }
}
