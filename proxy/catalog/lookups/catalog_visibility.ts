/** Whether a session's transaction sees the same catalogs as the shared entries describe. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { acquiresSnapshot } from "../../routing/snapshot_routing.ts";
import type { DatabaseMetadata } from "./database_metadata.ts";

export interface SnapshotClient {
  /** Whether the transaction's snapshot may lack recent commits of others. */
  readonly snapshotIsOld: boolean;
}

export class CatalogVisibility {
  readonly #shared: DatabaseMetadata;
  readonly #client: SnapshotClient;
  /** The transaction ran DDL, which neither the shared entries nor a standby show. */
  ranDdl = false;
  /** An earlier statement of the transaction has taken a snapshot. */
  #hasSnapshot = false;
  /**
   * The generation at the last lookup result. Statements wait for a lookup, so later transactions
   * have newer snapshots.
   */
  #responseGeneration: number;
  /** A generation from before the transaction's snapshot; undefined when that may be imported. */
  #snapshotGeneration: number | undefined;

  constructor(shared: DatabaseMetadata, client: SnapshotClient) {
    this.#shared = shared;
    this.#client = client;
    this.#responseGeneration = shared.generation;
    this.#snapshotGeneration = shared.generation;
  }

  /** Whether the transaction may see other catalogs than new ones do. */
  get seesOwnCatalogs(): boolean {
    const mayMissDdl = this.#hasSnapshot || this.mayHaveConcurrentDdl;
    return this.ranDdl || (this.#client.snapshotIsOld && mayMissDdl);
  }

  /** Whether other sessions may have run DDL since the transaction's snapshot. */
  get mayHaveConcurrentDdl(): boolean {
    return this.#snapshotGeneration !== this.#shared.generation;
  }

  /** Whether DDL may have run since this generation. */
  mayHaveChanged(generation: number): boolean {
    return this.ranDdl || this.#shared.generation !== generation;
  }

  /** `generation` is from before the lookup. */
  onLookupResult(generation: number): void {
    this.#responseGeneration = generation;
  }

  onSent(analysis: StatementAnalysis): void {
    this.#hasSnapshot ||= acquiresSnapshot(analysis);
  }

  /** A statement has succeeded in a transaction block. It may have imported a snapshot. */
  onSuccessInBlock({ reason, multiStatement }: StatementAnalysis): void {
    if (multiStatement || reason === "snapshot_setting") this.#snapshotGeneration = undefined;
  }

  transactionEnded(): void {
    this.#snapshotGeneration = this.#responseGeneration;
    this.#hasSnapshot = false;
    this.ranDdl = false;
  }
}
