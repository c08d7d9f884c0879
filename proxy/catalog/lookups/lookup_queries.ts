/** Builds the query for a session's lookups, and passes each result to the part that stores it. */

import type { NodeId } from "../../../core/base/state.ts";
import type { CatalogLookup } from "../../routing/catalog_lookups.ts";
import { aroundQuery } from "../catalog_read.ts";
import type { CatalogAccess } from "./catalog_access.ts";
import { ABSENT, catalogSql, type SentLookup } from "./catalog_sql.ts";
import type { CatalogVisibility } from "./catalog_visibility.ts";
import type { DatabaseMetadata } from "./database_metadata.ts";
import type { EncodingClient, LookupSource, SessionColumns } from "./session_columns.ts";
import { isModelLookup, type ModelClient, type SessionModel } from "./session_model.ts";
import type { TemporaryObjects } from "./temporary_objects.ts";

/** An internal query for one row, with the statements that must surround it. */
export type LookupQuery = {
  readonly before?: string;
  readonly sql: string;
  readonly after?: string;
};

type Parts = {
  readonly catalogAccess: CatalogAccess;
  readonly visibility: CatalogVisibility;
  readonly model: SessionModel;
  readonly temporaries: TemporaryObjects;
  readonly columns: SessionColumns;
};

const isOfColumns = ({ kind }: CatalogLookup): boolean => kind === "columns";

export class LookupQueries {
  readonly #parts: Parts;
  readonly #client: ModelClient & EncodingClient;
  readonly #shared: DatabaseMetadata;
  #isPending = false;
  /** The generation when the last query was sent. */
  #generation = 0;
  /** `poll`: the pending query of the model runs on a standby. */
  #modelQuery: "none" | "read" | "poll" = "none";

  constructor(parts: Parts, client: ModelClient & EncodingClient, shared: DatabaseMetadata) {
    this.#parts = parts;
    this.#client = client;
    this.#shared = shared;
  }

  /** The next query for these lookups, with a column for each unless it reads the model. Call when sending it. */
  begin(lookups: readonly CatalogLookup[], node: NodeId, mayTakeSnapshot = false): LookupQuery {
    const { catalogAccess, model, temporaries } = this.#parts;
    this.#generation = this.#shared.generation;
    this.#isPending = true;
    this.#modelQuery = "none";
    // The lookups of the session's own state come first.
    if (catalogAccess.isGranted !== undefined && lookups.every(isModelLookup)) {
      const isPoll = node !== this.#client.modelNode && model.isOnlyDue(lookups);
      this.#modelQuery = isPoll ? "poll" : "read";
      return { ...aroundQuery, sql: model.nextQuery(node, isPoll) };
    }
    // Where columns are stored depends on whether their table is temporary.
    const hasColumns = lookups.some(isOfColumns);
    const isQuick = !temporaries.needsLookupByName && !hasColumns;
    const sent = lookups.map((lookup) => this.#asSent(lookup, hasColumns));
    return { sql: catalogSql(sent, mayTakeSnapshot, isQuick, this.#client.encoding) };
  }

  #asSent(lookup: CatalogLookup, hasColumns: boolean): SentLookup {
    const { catalogAccess, columns } = this.#parts;
    const isOfTemporaries = lookup.kind === "temporary" || lookup.kind === "any_temporary";
    const needsAccess = (isOfTemporaries && !hasColumns) || isModelLookup(lookup);
    if (needsAccess && catalogAccess.isGranted === undefined) return { kind: "catalog_access" };
    if (lookup.kind !== "columns") return lookup;
    const { relation } = lookup;
    return columns.hasVersionOf(relation) ? { kind: "version", relation } : lookup;
  }

  /** Stores the result. Returns whether other sessions can use it too. */
  record(
    lookups: readonly CatalogLookup[],
    row: readonly (string | null)[],
    source: LookupSource,
  ): boolean {
    const { catalogAccess, visibility, model, temporaries, columns } = this.#parts;
    this.#isPending = false;
    visibility.onLookupResult(this.#generation);
    if (this.#modelQuery !== "none") {
      model.onResult(lookups, row[0] ?? "", this.#modelQuery === "poll");
      return model.shared() !== undefined && this.#modelQuery === "read";
    }
    const stores = columns.storesFor(source, this.#generation);
    for (const [index, lookup] of lookups.entries()) {
      const code = row[index] ?? ABSENT;
      if (catalogAccess.record(code)) continue;
      if (lookup.kind === "columns") columns.record(lookup.relation, code, stores);
      else if (lookup.kind === "temporary") temporaries.recordName(lookup.name, code);
      else if (lookup.kind === "any_temporary") temporaries.recordAny(code);
    }
    return stores.persistent === this.#shared && lookups.some(isOfColumns);
  }

  /** A query that is still pending has failed, perhaps for lack of a privilege. */
  transactionEnded(): void {
    if (this.#isPending) this.#parts.catalogAccess.invalidate();
    this.#isPending = false;
  }
}
