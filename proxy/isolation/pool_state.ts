/**
 * The client state that the pools of one user and database share. It creates the state of their
 * clients and connections, and determines a client's settings at login.
 */
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { QueryShapes } from "../../core/sql/analysis/query_shapes.ts";
import { CheckQueue, type CheckQueueDeps } from "../auto_prepare/check_queue.ts";
import type { DatabaseCatalog } from "../catalog/database_catalog.ts";
import type { StatementParser } from "../parser/parser.ts";
import type { Backend } from "../server/backend.ts";
import {
  customNamesOf,
  noSettings,
  type SessionSettings,
  settingsOf,
} from "../server/session_settings.ts";
import { StatementTable } from "../session/statements/statement_table.ts";
import { type ClientConnections, ClientState } from "./client_state.ts";
import { ImplicitCode } from "./code/implicit_code.ts";
import { UsedPaths } from "./code/search_paths.ts";
import { ConnectionState } from "./connection_state.ts";
import { inspect } from "./inspection/full_inspection.ts";
import { namesInCode } from "./inspection/session_state.ts";
import { FunctionCheck } from "./plans/function_check.ts";
import type { NodeContext, PoolContext } from "./pool_context.ts";
import { CurrvalUsage } from "./sequences/currval_usage.ts";
import { CustomSettingUsage } from "./settings/custom_setting_usage.ts";
import { applyStartupSettings, readInitialSettings } from "./settings/login_settings.ts";
import type { StartupState } from "./settings/restored_settings.ts";
import { SettingsCache } from "./settings/settings_cache.ts";

export type { StartupState };

export interface PoolStateDeps
  extends Pick<PoolContext, "user" | "isolation">,
    Pick<CheckQueueDeps, "withConnection"> {
  readonly engine: PoolContext["engine"] & { readonly parser: StatementParser };
}

export class PoolState {
  readonly #context: PoolContext;
  /** By node id. */
  readonly #nodes: (NodeContext | undefined)[] = [];
  /**
   * The settings of the last successful connect_query. Clients get them as startup settings, so
   * they are restored after a reset and applied where the query failed.
   */
  #connectSettings = noSettings;

  constructor(
    { engine, user, isolation, withConnection }: PoolStateDeps,
    implicitCode: ImplicitCode,
  ) {
    const { parser, steadyClock: clock } = engine;
    const statements = new StatementTable();
    this.#context = {
      engine,
      user,
      statements,
      queryShapes: new QueryShapes((sql) => parser.preparable(sql, [])),
      planChecks: new CheckQueue({
        statements,
        parser,
        catalog: implicitCode.catalog,
        clock,
        withConnection,
      }),
      functionCheck: new FunctionCheck(implicitCode.catalog, clock),
      isolation,
      implicitCode,
      customSettings: new CustomSettingUsage(),
      usedPaths: new UsedPaths(),
      nodeOf: (node) => this.#nodeOf(node),
    };
  }

  #nodeOf(node: NodeId): NodeContext {
    this.#nodes[node] ??= {
      settings: new SettingsCache(),
      currvalUsage: new CurrvalUsage(),
    };
    return this.#nodes[node];
  }

  createClient(connections: ClientConnections, startup: StartupState): ClientState {
    return new ClientState(this.#context, connections, startup);
  }

  createConnection(backend: Backend): ConnectionState {
    return new ConnectionState(backend, this.#nodeOf(backend.node).settings);
  }

  /** Must precede any use of a new connection. */
  onOpened(backend: Backend): Promise<void> {
    return this.#context.customSettings.readPredefined(backend);
  }

  /** Called once a second. */
  tick(): void {
    for (const node of this.#nodes) node?.currvalUsage.tick(this.#context.engine.steadyClock());
  }

  // ---------------------------------------------------------------- login

  /** A new user often comes with new policies, which may have been created on the server. */
  onFirstLogin(): void {
    this.#context.implicitCode.catalog.expire();
  }

  /**
   * Records the settings that `sql` has made on a new connection. If `appliesToClients`, later
   * logins get them, and the result says whether they have changed.
   */
  async onConnectQuery(
    connection: ConnectionState,
    sql: string,
    appliesToClients: boolean,
  ): Promise<boolean> {
    const own = namesInCode(sql);
    const settings = await readInitialSettings(connection, this.#context, own);
    connection.assumeSettings(settings);
    if (!appliesToClients || settings.key === this.#connectSettings.key) return false;
    this.#connectSettings = settings;
    return true;
  }

  /** Adds the settings that a login trigger has made on a new connection, and resets them there. */
  async takeTriggerSettings(
    connection: ConnectionState,
    startup: SessionSettings,
  ): Promise<SessionSettings> {
    const { values } = await readInitialSettings(connection, this.#context, []);
    await connection.discardAll();
    return settingsOf(new Map([...startup.values, ...values]));
  }

  /** Returns the applied settings, which include those of connect_query. */
  async applyStartup(
    connection: ConnectionState,
    startup: SessionSettings,
  ): Promise<SessionSettings> {
    const settings = settingsOf(new Map([...this.#connectSettings.values, ...startup.values]));
    await applyStartupSettings(connection, settings);
    return settings;
  }

  /** The state in which a client with these startup settings begins, according to the server. */
  async loadStartupState(
    connection: ConnectionState,
    startup: SessionSettings,
  ): Promise<StartupState> {
    const own = customNamesOf((await this.applyStartup(connection, startup)).values);
    const { settings, privileged } = await inspect(
      connection,
      { own, suspected: [] },
      this.#context.user,
    );
    return { settings, privileged, reported: connection.reported };
  }
}

interface PoolStatesDeps {
  readonly log: Pick<Log, "write">;
  catalogOf(database: string): DatabaseCatalog;
  /** Runs a catalog query on a pooled connection of any user. */
  query(database: string, node: NodeId, sql: string): Promise<string>;
  /** Whether a client in transaction pooling has a connection. */
  isHeld(database: string, node: NodeId): boolean;
}

/** Creates each `PoolState`. Those of one database share the analysis of its stored code. */
export class PoolStates {
  readonly #deps: PoolStatesDeps;
  /** By database. */
  readonly #code = new Map<string, ImplicitCode>();

  constructor(deps: PoolStatesDeps) {
    this.#deps = deps;
  }

  create(database: string, deps: PoolStateDeps): PoolState {
    const { log, catalogOf, query } = this.#deps;
    let code = this.#code.get(database);
    if (code === undefined) {
      code = new ImplicitCode({
        database,
        catalog: catalogOf(database),
        log,
        query: (node, sql) => query(database, node, sql),
      });
      this.#code.set(database, code);
    }
    return new PoolState(deps, code);
  }

  /** Called once a second with the databases that still have pools. */
  tick(databases: ReadonlySet<string>): void {
    for (const [database, { catalog }] of this.#code) {
      if (databases.has(database)) catalog.tick((node) => this.#deps.isHeld(database, node));
      else {
        catalog.pools = undefined;
        this.#code.delete(database);
      }
    }
  }
}
