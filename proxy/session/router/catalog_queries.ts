/**
 * A session's catalog queries for routing: builds the SQL, applies the results and tracks their
 * validity.
 */

import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { LookupQuery } from "../../catalog/lookups/lookup_queries.ts";
import type { SessionCatalog } from "../../catalog/lookups/session_catalog.ts";
import { isModelLookup } from "../../catalog/lookups/session_model.ts";
import type { CatalogLookup } from "../../routing/catalog_lookups.ts";
import type { PreparedStatements } from "../../routing/prepared_statements.ts";
import { mayChangeSettings } from "../../routing/replicated.ts";
import { type RoutingSession, recordIsolation } from "../../routing/session_routing.ts";
import type { SessionCluster } from "./session_cluster.ts";

/** How long the default isolation level is cached. */
const ISOLATION_TTL_MS = 10_000;
/** A session does not repeat a failed internal query for this long, because each attempt can cost a timeout. */
export const RETRY_AFTER_MS = 10_000;

export class CatalogQueries {
  readonly #session: RoutingSession;
  readonly #catalog: SessionCatalog;
  readonly #cluster: SessionCluster;
  readonly #clock: () => number;
  readonly #log: Log | undefined;
  #queried = false;
  /** The last decision's results remain valid for further lookups on the same statement. */
  #decided = false;
  /** The last query sent. */
  #sql = "";
  #isolationQueriedAt = 0;
  #retryAt = 0;
  /** `needed`: a read awaits the model. `standby`: it reads it there, since the primary's pool is full. */
  #model: "none" | "needed" | "standby" = "none";

  constructor(options: {
    readonly session: RoutingSession;
    readonly catalog: SessionCatalog;
    readonly cluster: SessionCluster;
    readonly clock: () => number;
    readonly log: Log | undefined;
  }) {
    this.#session = options.session;
    this.#catalog = options.catalog;
    this.#cluster = options.cluster;
    this.#clock = options.clock;
    this.#log = options.log;
  }

  /** Whether the decision needed a query, whose results may be valid only once. */
  get areActive(): boolean {
    return this.#queried || this.#decided;
  }

  /**
   * Builds the next query for these lookups, which returns one row. `mayTakeSnapshot`: the waiting
   * statement takes a snapshot, so this query may too.
   */
  queryOf(lookups: readonly CatalogLookup[], node: NodeId, mayTakeSnapshot = false): LookupQuery {
    this.#queried = true;
    const query = this.#catalog.queries.begin(lookups, node, mayTakeSnapshot);
    this.#sql = query.sql;
    return query;
  }

  /** `row` is undefined if the query failed. */
  onResult(
    lookups: readonly CatalogLookup[],
    row: readonly (string | null)[] | undefined,
    node: NodeId | undefined = this.#cluster.primary,
  ): void {
    if (row === undefined) return;
    const isolation = isolationIn(lookups, row);
    if (isolation) {
      recordIsolation(this.#session, isolation);
      this.#isolationQueriedAt = this.#clock();
    }
    const { state, primary } = this.#cluster;
    const standby = node !== primary || state.isStandbyView === true;
    const source = { oldSnapshot: this.snapshotIsOld, standby };
    if (this.#catalog.queries.record(lookups, row, source) && this.#log?.enabled("DEBUG1")) {
      const detail = `Query="${this.#sql}"`;
      this.#log.write("DEBUG1", "committing relation cache to cache storage", { detail });
    }
  }

  /**
   * Whether the transaction's snapshot may lack recent commits of others, as its isolation level is above
   * READ COMMITTED.
   */
  get snapshotIsOld(): boolean {
    const { hasBegun, isolation } = this.#session;
    return hasBegun && isolation !== "read_committed";
  }

  /**
   * Whether this result may miss DDL that other sessions committed after the transaction's
   * snapshot.
   */
  mayMissDdl(lookups: readonly CatalogLookup[], row: readonly (string | null)[]): boolean {
    if (!this.snapshotIsOld || !this.#catalog.visibility.mayHaveConcurrentDdl) return false;
    return isolationIn(lookups, row)?.startsWith("read committed") !== true;
  }

  /** A catalog query has failed. For a while, the session is routed like one that cannot read the catalogs. */
  suspend(): void {
    this.#catalog.model.reset();
    this.#catalog.catalogAccess.invalidate();
    this.#catalog.catalogAccess.isSuspended = true;
    this.#retryAt = this.#clock() + RETRY_AFTER_MS;
  }

  get avoidsPrimary(): boolean {
    return this.#model === "standby";
  }

  /** Returns whether the waiting read should be routed again, with the model of its standby. */
  tryAvoidPrimary(): boolean {
    if (this.#model !== "needed") return false;
    this.#model = "standby";
    return true;
  }

  /** The decision for this statement needs these lookups first. */
  onLookups({ destination }: StatementAnalysis, lookups: readonly CatalogLookup[]): void {
    const needsModel = lookups.length > 0 && lookups.every(isModelLookup);
    if (needsModel && destination !== "primary" && this.#model === "none") this.#model = "needed";
  }

  /** Discards results that were valid only for the previous statement. */
  beforeDecision(): void {
    if (this.#model === "needed") this.#model = "none";
    const { catalogAccess } = this.#catalog;
    catalogAccess.isSuspended &&= this.#clock() < this.#retryAt;
    this.#catalog.columns.beginDecision();
    this.#catalog.model.isDeciding = true;
    if (!this.#decided) return;
    this.#decided = false;
    this.#releaseResults();
  }

  #releaseResults(): void {
    this.#catalog.temporaries.endDecision();
    this.#catalog.columns.endDecision();
  }

  /** Marks the results as used. */
  afterDecision(): void {
    if (!this.#queried) return;
    this.#queried = false;
    this.#decided = true;
  }

  /** Invalidates results that this statement may affect. */
  onSent(analysis: StatementAnalysis, statements: PreparedStatements): void {
    this.#model = "none";
    if (analysis.statement.kind === "transaction") this.expireIsolation();
    if (!this.#catalog.columns.dependsOnSettings || !mayChangeSettings(analysis, statements))
      return;
    this.#catalog.columns.invalidateSettings();
    this.#decided = true; // the next `beforeDecision` then drops the cached columns
  }

  /** Discards results fetched only for EXPLAIN ROUTE. */
  afterPreview(): void {
    this.#queried = false;
    this.#catalog.model.onSent();
    this.#releaseResults();
  }

  /**
   * A server configuration reload can silently change the default isolation level. `at`: when the
   * value is needed.
   */
  expireIsolation(at?: number): void {
    if (this.#session.defaultIsolation === "unknown") return;
    const age = (at ?? this.#clock()) - this.#isolationQueriedAt;
    if (age > ISOLATION_TTL_MS) this.#session.defaultIsolation = "unknown";
  }
}

const isolationIn = (lookups: readonly CatalogLookup[], row: readonly (string | null)[]) =>
  row[lookups.findIndex(({ kind }) => kind === "isolation")];
