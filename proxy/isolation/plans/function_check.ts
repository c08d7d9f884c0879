/** Lets a connection keep its plans for another tenant, by asking whether a function has changed. */
import type { NodeId } from "../../../core/base/state.ts";
import { changedFunctionQueries, coversTenantReaders } from "../../catalog/changed_functions.ts";
import type { DatabaseCatalog } from "../../catalog/database_catalog.ts";

/** Each failure logs an error, and a long transaction can make a scanned function look new. */
const PAUSE_MS = 60_000;

/** One per pool. */
export class FunctionCheck {
  readonly #catalog: DatabaseCatalog;
  readonly #clock: () => number;
  #pausedUntil = Number.NEGATIVE_INFINITY;

  constructor(catalog: DatabaseCatalog, clock: () => number) {
    this.#catalog = catalog;
    this.#clock = clock;
  }

  /** Undefined if the plans must be discarded instead. */
  sqlOn(node: NodeId): string | undefined {
    const { model, changes, verifiedBefore } = this.#catalog.sourceOn(node);
    if (model === undefined || changes !== "none" || verifiedBefore === undefined) return undefined;
    if (!coversTenantReaders(model) || this.#clock() < this.#pausedUntil) return undefined;
    return changedFunctionQueries(model, [], `'${verifiedBefore}'`).fail;
  }

  onFailure(): void {
    this.#pausedUntil = this.#clock() + PAUSE_MS;
  }
}
