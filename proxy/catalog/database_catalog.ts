/** The models of one database, and the generation of everything that is derived from its catalogs. */

import { BackendRefused } from "../../core/auth/client.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";
import type { MissingPrivileges } from "../../core/reports/isolation/catalog_privileges.ts";
import { CatalogDialect } from "./catalog_dialect.ts";
import { CatalogsUnreadable } from "./catalog_errors.ts";
import type { CatalogQuery } from "./catalog_read.ts";
import type { IsolationFacts } from "./isolation_facts.ts";
import { MigrationMonitor } from "./migration_monitor.ts";
import { ModelSource } from "./model_source.ts";
import { sharingSnapshot } from "./snapshot_cache.ts";

export interface DatabaseCatalogDeps {
  readonly database: string;
  readonly log?: Pick<Log, "write"> | undefined;
  clock(): number;
  /** The node on which DDL runs. */
  primary(): NodeId | undefined;
  onInvalidated(): void;
  /** Reports DDL that bypassed pgpool. Must call `invalidate`. */
  onExternalDdl(): void;
}

/** The shared pools of the database. */
export interface CatalogPools {
  /** Runs a catalog query on a pooled connection. */
  query(node: NodeId, sql: string): Promise<string>;
  onScanned(node: NodeId, facts: IsolationFacts): void;
  onRefused(error: BackendRefused): void;
  onMissingPrivileges(missing: MissingPrivileges): void;
}

/** After a client's check has failed, the background polls for this long. */
const RETRY_AFTER_REFUSAL_MS = 60_000;
/** A connection that does not respond delays other clients only for this long. They are then inspected. */
const SHARED_CHECK_WAIT_MS = 1500;

export class DatabaseCatalog {
  readonly #deps: DatabaseCatalogDeps;
  /** By node id, as a standby may have older definitions. */
  readonly #byNode: (ModelSource | undefined)[] = [];
  readonly sources: ModelSource[] = [];
  /** By node id. */
  readonly #withoutCode = new Map<NodeId, ModelSource>();
  /** Incremented on possible DDL. */
  generation = 0;
  /** The custom settings that stored code may set, on any server. */
  settings: readonly string[] = [];
  /** Without these, sessions read the catalogs through their own connections. */
  pools: CatalogPools | undefined;
  readonly migrations: MigrationMonitor;
  readonly dialect: CatalogDialect;
  /** The running `checkOnAcquire` of each node. */
  readonly #checks = new Map<NodeId, Promise<void>>();
  #checkRefusedAt = Number.NEGATIVE_INFINITY;

  constructor(deps: DatabaseCatalogDeps) {
    this.#deps = deps;
    this.dialect = new CatalogDialect(({ detail }) =>
      deps.log?.write(
        "LOG",
        `reading the catalogs of database "${deps.database}" without transaction IDs`,
        {
          detail: `${detail}. pgpool compares their contents instead.`,
        },
      ),
    );
    this.migrations = new MigrationMonitor({
      database: deps.database,
      log: deps.log,
      dialect: this.dialect,
      generation: () => this.generation,
      primary: deps.primary,
      hasSharedPools: () => this.pools !== undefined,
    });
  }

  sourceOn(node: NodeId): ModelSource {
    return this.#byNode[node] ?? this.#addSource(node);
  }

  /** For users who may not read pg_proc. Its model has only relations, and only sessions read it. */
  sourceWithoutCodeOn(node: NodeId): ModelSource {
    const source = this.#withoutCode.get(node) ?? this.#newSource(node, () => undefined);
    this.#withoutCode.set(node, source);
    return source;
  }

  #addSource(node: NodeId): ModelSource {
    const source = this.#newSource(node, () => this.pools);
    this.#byNode[node] = source;
    this.sources.push(source);
    return source;
  }

  #newSource(node: NodeId, poolsOf: () => CatalogPools | undefined): ModelSource {
    return new ModelSource({
      clock: this.#deps.clock,
      dialect: this.dialect,
      generation: () => this.generation,
      backgroundQuery: () => {
        const pools = poolsOf();
        return pools && ((sql) => pools.query(node, sql));
      },
      onExternalDdl: () => {
        // On a standby the change may be the replay of known DDL.
        const primary = this.#deps.primary() ?? node;
        const ofPrimary = this.#byNode[primary];
        const isPolled = ofPrimary?.isInUse === true && !ofPrimary.schedule.isSuspended;
        if (primary === node || !isPolled) this.#deps.onExternalDdl();
      },
      onSettingsChanged: () => {
        this.settings = [...new Set(this.sources.flatMap(({ settings }) => settings))];
      },
      onScanned: (facts) => poolsOf()?.onScanned(node, facts),
      onRefused: (error) => poolsOf()?.onRefused(error),
      onMissingPrivileges: (missing) => poolsOf()?.onMissingPrivileges(missing),
    });
  }

  /** Increases whenever a server is found to have applied DDL. */
  get versionChanges(): number {
    let count = 0;
    for (const source of this.sources) count += source.versionChanges;
    return count;
  }

  /** Called on possible DDL. */
  invalidate(): void {
    this.generation++;
    this.expire();
    this.#deps.onInvalidated();
  }

  /** Makes the next statement on each server check for DDL that bypassed pgpool. */
  expire(): void {
    for (const source of [...this.sources, ...this.#withoutCode.values()]) source.invalidate();
  }

  /** Makes routing and the query cache check the version before they use a model again. */
  suspect(): void {
    for (const source of this.sources) source.suspect();
  }

  // ---------------------------------------------------------------- polls

  /** Called once a second. `isHeld`: a client in transaction pooling has a connection to the node. */
  tick(isHeld: (node: NodeId) => boolean): void {
    const { pools } = this;
    const now = this.#deps.clock();
    const wasRefused = now < this.#checkRefusedAt + RETRY_AFTER_REFUSAL_MS;
    for (const [index, source] of this.#byNode.entries()) {
      const node = index as NodeId;
      if (pools === undefined || source === undefined || this.#checks.has(node)) continue;
      // The check of a large database takes too long for a statement to wait for it after each pause.
      const mustPoll = () => wasRefused || source.isLarge || !isPollable(source) || isHeld(node);
      const query = source.schedule.tick(now, mustPoll)
        ? sharingSnapshot((sql) => pools.query(node, sql))
        : undefined;
      source.tick(query);
      if (query !== undefined && source.model !== undefined)
        this.migrations.poll(node, query).catch(() => {}); // clients report a lost server
    }
  }

  /** A client acquires a connection. Returns whether `checkOnAcquire` must precede its statements. */
  onAcquire(node: NodeId): boolean {
    const source = this.#byNode[node];
    if (source === undefined) return false;
    const isSkipped = source.schedule.onAcquire(this.#deps.clock());
    return (isSkipped && isPollable(source)) || source.failure !== undefined;
  }

  /** Runs the skipped polls through the client's connection. Concurrent clients share them. */
  async checkOnAcquire(node: NodeId, query: CatalogQuery): Promise<void> {
    const running = this.#checks.get(node);
    if (running !== undefined) return await running;
    const check = this.#check(node, sharingSnapshot(query)).finally(() =>
      this.#checks.delete(node),
    );
    // Only the client whose connection is lost gets that error.
    const ended = check.catch(() => {});
    this.#checks.set(node, withTimeoutOr(ended, SHARED_CHECK_WAIT_MS, undefined));
    await check;
  }

  async #check(node: NodeId, query: CatalogQuery): Promise<void> {
    const { clock, primary } = this.#deps;
    const [source, startedAt] = [this.sourceOn(node), clock()];
    try {
      if (source.failure !== undefined) return await source.retry(query);
      await source.poll(query);
      await this.migrations.poll(node, query);
      const ofPrimary = this.#byNode[primary() ?? node];
      if (ofPrimary !== source && ofPrimary?.schedule.isSuspended)
        ofPrimary.onStandbyPolled(source, startedAt);
    } catch (error) {
      if (!(error instanceof BackendRefused)) throw error;
      // The changes remain unknown, so the statement is inspected.
      this.#checkRefusedAt = clock();
    }
    source.schedule.resume(clock());
  }

  /** Throws if transaction pooling would pin each client of the node. */
  assertReadable(node: NodeId): void {
    const { failure } = this.sourceOn(node);
    if (failure !== undefined) throw new CatalogsUnreadable(this.#deps.database, failure);
  }
}

/** Otherwise a poll would fail or scan, for which no statement should wait. */
const isPollable = ({ model, wasRefused, unreadable }: ModelSource): boolean =>
  model !== undefined && !wasRefused && unreadable === undefined;
