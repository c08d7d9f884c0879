/** The models of one database, and the generation of everything that is derived from its catalogs. */
import type { MissingPrivileges } from "../../core/admin/catalog_privileges.ts";
import type { BackendRefused } from "../../core/auth/client.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { CatalogDialect } from "./catalog_dialect.ts";
import type { IsolationFacts } from "./isolation_facts.ts";
import { MigrationMonitor } from "./migration_monitor.ts";
import { ModelSource } from "./model_source.ts";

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
        if (primary === node || !this.#byNode[primary]?.isInUse) this.#deps.onExternalDdl();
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

  tick(): void {
    const { pools } = this;
    for (const [index, source] of this.#byNode.entries()) {
      const node = index as NodeId;
      source?.tick();
      if (pools && source?.isInUse && source.model)
        this.migrations.poll(node, (sql) => pools.query(node, sql));
    }
  }
}
