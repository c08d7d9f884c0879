/**
 * Decides which model serves a session's statement: the shared one, or one that the session reads
 * through its own connection first.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  type FunctionName,
  qualifiedName,
  type RelationName,
} from "../../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookup } from "../../routing/catalog_lookups.ts";
import { withoutCode } from "../catalog_filters.ts";
import type { DatabaseCatalog } from "../database_catalog.ts";
import type { DatabaseModel } from "../database_model.ts";
import type { Changes, ModelSource } from "../model_source.ts";
import { absentFunction, absentRelation, routingFactsOf } from "../routing_facts.ts";
import type { CatalogVisibility } from "./catalog_visibility.ts";
import { SessionRead } from "./session_read.ts";

export type NameKind = "relation" | "function";

export interface ModelClient {
  /** The node whose model the session uses. */
  readonly modelNode: NodeId;
  /** Whether statements must wait for a model, because no route is safe without one. */
  readonly needsModel: boolean;
}

interface ModelSession {
  readonly visibility: Pick<CatalogVisibility, "seesOwnCatalogs" | "ranDdl">;
  readonly catalogAccess: { readonly isGranted: boolean | undefined };
}

const none: readonly never[] = [];

export const isModelLookup = ({ kind }: CatalogLookup): boolean =>
  kind === "model" || kind === "relation" || kind === "function";

export class SessionModel {
  readonly #catalog: DatabaseCatalog;
  readonly #client: ModelClient;
  readonly #session: ModelSession;
  readonly #clock: () => number;
  /** Its result serves the waiting statement even if DDL has followed, or DDL could starve it. */
  #read: SessionRead | undefined;
  #readGeneration = 0;
  /** Whether that read began as a routine check of the version. */
  #isRoutine = false;
  /** Only a statement that is not yet sent waits for a poll. The facts of one that ran must not expire. */
  isDeciding = true;
  /** The statement had a route, and has waited for a connection since. A poll on a standby would cost its place in that queue. */
  isRerouting = false;

  constructor(
    catalog: DatabaseCatalog,
    client: ModelClient,
    session: ModelSession,
    clock: () => number,
  ) {
    this.#catalog = catalog;
    this.#client = client;
    this.#session = session;
    this.#clock = clock;
  }

  get source(): ModelSource {
    return this.sourceOn(this.#client.modelNode);
  }

  get #lacksCode(): boolean {
    return this.#session.catalogAccess.isGranted === false;
  }

  sourceOn(node: NodeId): ModelSource {
    return this.#lacksCode ? this.#catalog.sourceWithoutCodeOn(node) : this.#catalog.sourceOn(node);
  }

  /** The shared model, if it is up to date for this name, or without a name for all known ones. */
  shared(kind?: NameKind, name?: RelationName): DatabaseModel | undefined {
    // Other sessions keep using the model during a poll. This one must finish it, which can take several queries.
    if (this.isDeciding && this.#isRoutine && this.#read?.sql !== undefined) return undefined;
    const { source } = this;
    const mayBeDue = !this.isDeciding || this.isRerouting;
    const changes = this.#session.visibility.ranDdl ? undefined : source.confirmedChanges(mayBeDue);
    if (changes === undefined) return undefined;
    if (kind === undefined || name === undefined)
      return changes === "none" ? source.model : undefined;
    return isAffected(changes, kind, name) || !isKnown(source, kind, name)
      ? undefined
      : source.model;
  }

  /**
   * What the session has instead of the shared model. `pending`: the statement does not wait, since
   * the database is large. Undefined if it must run `nextQuery`.
   */
  get own(): DatabaseModel | "pending" | undefined {
    const read = this.#read;
    if (read !== undefined && read.sql === undefined) {
      const isRecent =
        this.#readGeneration === this.#catalog.generation && !read.isStale(this.#clock());
      if (read.isPrivate || isRecent) return read.model ?? "pending";
    }
    const { source } = this;
    if (!source.isLarge || this.#client.needsModel || read?.sql !== undefined) return undefined;
    if (this.#session.visibility.seesOwnCatalogs || source.isBeingRead) return "pending";
    const isScanning = source.scansInBackground && (source.confirmedChanges() ?? "none") !== "none";
    return isScanning ? "pending" : undefined;
  }

  /** Uses the last model. In a large database, a column's name may be that of a function that is not scanned yet. */
  indirectCalls(analysis: StatementAnalysis): readonly FunctionName[] {
    const { model, changes } = this.source;
    const known = model === undefined ? none : routingFactsOf(model).indirectCalls(analysis);
    if (typeof changes === "string") return known;
    const unscanned = analysis.mentions
      .filter((name) => name.startsWith(".") && changes.calls.of(name.slice(1)))
      .map((name) => qualifiedName(undefined, name.slice(1)));
    return [...known, ...unscanned];
  }

  /** Whether a poll of the version is all that these lookups need. */
  isOnlyDue(lookups: readonly CatalogLookup[]): boolean {
    const { source } = this;
    if (
      source.model === undefined ||
      source.isSuspected ||
      this.#session.visibility.seesOwnCatalogs
    )
      return false;
    if (this.#read?.sql !== undefined) return this.#read.node !== this.#client.modelNode;
    return (
      source.confirmedChanges() === undefined &&
      namesIn(lookups).every((each) => isKnown(source, ...each))
    );
  }

  /** `isPoll`: the node is a standby, which only confirms the version. */
  nextQuery(node: NodeId, isPoll: boolean): string {
    const now = this.#clock();
    const isPrivate = this.#session.visibility.seesOwnCatalogs;
    let read = this.#read;
    if (
      read?.sql === undefined ||
      read.node !== node ||
      (isPrivate && !read.isPrivate) ||
      read.isStale(now)
    ) {
      this.reset();
      const source = this.sourceOn(node);
      this.#isRoutine = this.source.model !== undefined && !this.source.isSuspected;
      const steps = isPoll
        ? this.source.pollStandby(source)
        : isPrivate
          ? source.readPrivately()
          : source.read(this.#client.needsModel);
      read = new SessionRead(steps, node, isPrivate, now);
      this.#read = read;
    }
    return this.#catalog.dialect.adapt((this.#lacksCode ? withoutCode : "") + read.sql);
  }

  onResult(lookups: readonly CatalogLookup[], value: string, isPoll: boolean): void {
    const read = this.#read;
    if (read === undefined) return;
    read.onResult(value, this.#clock());
    this.#readGeneration = this.#catalog.generation;
    if (read.sql !== undefined || read.isPrivate) return;
    const { absentNames } = this.sourceOn(read.node);
    if (read.model !== undefined)
      for (const [kind, { key }] of namesIn(lookups)) absentNames.set(kind + key, true);
    if (isPoll || (read.node === this.#client.modelNode && this.shared() !== undefined))
      this.#read = undefined;
  }

  /** The statement was sent. A private model lasts until the transaction ends or runs more DDL. */
  onSent(): void {
    this.isDeciding = false;
    if (this.#read?.isPrivate !== true || this.#read.sql !== undefined) this.reset();
  }

  /** An unfinished read belongs to the next statement. */
  onTransactionEnd(): void {
    if (this.#read?.sql === undefined) this.reset();
  }

  get isPrivate(): boolean {
    return this.#read?.isPrivate === true;
  }

  reset(): void {
    this.#read?.close();
    this.#read = undefined;
  }
}

const namesIn = (lookups: readonly CatalogLookup[]) =>
  lookups.flatMap((lookup): (readonly [NameKind, RelationName])[] => {
    if (lookup.kind === "relation") return [[lookup.kind, lookup.relation]];
    return lookup.kind === "function" ? [[lookup.kind, lookup.function]] : [];
  });

/** The first use of any other name checks the version, since the object may be new. */
function isKnown({ model, absentNames }: ModelSource, kind: NameKind, name: RelationName): boolean {
  if (model === undefined) return false;
  const facts = routingFactsOf(model)[kind](name);
  const isAbsent = facts === absentRelation || facts === absentFunction;
  return !isAbsent || absentNames.get(kind + name.key) === true;
}

function isAffected(changes: Changes, kind: NameKind, { name }: RelationName): boolean {
  if (typeof changes === "string") return changes === "all";
  return (kind === "function" ? changes.calls : changes.writes).of(name) !== undefined;
}
