/** A client's prepared statements in transaction pooling. */
import type { NodeId } from "../../../core/base/state.ts";
import type { PoolMode } from "../../../core/config/pool_modes.ts";
import type { NodeLink } from "../../session/protocol/pending_response.ts";
import { AutoPreparedRequest } from "../../session/statements/auto_prepared_request.ts";
import type { Columns } from "../../session/statements/columns.ts";
import type {
  CachedStatement,
  SharedStatement,
  SharedStatements,
  StatementCache,
  StatementSharing,
  UnnamedParse,
} from "../../session/statements/shared_statements.ts";
import type { StatementUsage } from "../../session/statements/statement_usage.ts";
import type { ServerConnection } from "../../shared_pool/server_connection.ts";
import type { UserPools } from "../../shared_pool/user_pools.ts";
import {
  hasCustomSettings,
  parseKeyOf,
  type SessionSettings,
} from "../settings/session_settings.ts";

export interface StatementUser {
  readonly mode: PoolMode;
  readonly pools: Pick<UserPools, "engine" | "autoStatements">;
  /** Whether plans may embed the values of settings. */
  readonly needsOwnPlans: boolean;
  readonly settings: SessionSettings;
  serverOf(node: NodeId): ServerConnection | undefined;
  /** Whether settings that affect parsing may have changed since the last inspection. */
  mayParseDifferently(node: NodeId): boolean;
  /** Whether a statement parsed now is valid for other clients. */
  canShareParse(node: NodeId): boolean;
}

export class ClientStatements implements StatementSharing {
  readonly #shared: SharedStatements;
  readonly #user: StatementUser;

  constructor(shared: SharedStatements, user: StatementUser) {
    this.#shared = shared;
    this.#user = user;
  }

  of(parse: Uint8Array): SharedStatement {
    return this.#shared.of(parse, parseKeyOf(this.#user.settings));
  }

  find({ id }: NodeLink, statement: SharedStatement): CachedStatement | undefined {
    if (!this.#parsesSame(id, statement)) return undefined;
    return this.#user.serverOf(id)?.statements.find(statement);
  }

  usageOf({ id }: NodeLink, statement: SharedStatement): StatementUsage | undefined {
    return this.#user.serverOf(id)?.statements.usageOf(statement);
  }

  reprepare({ id }: NodeLink, statement: SharedStatement): readonly SharedStatement[] {
    const limit = this.#user.pools.engine.config.max_prepared_statements;
    return this.#user.serverOf(id)?.statements.reprepare(statement, limit) ?? [];
  }

  parsed({ id }: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean {
    const isCached = !hasFailed && this.#user.canShareParse(id) && this.#parsesSame(id, statement);
    this.#user.serverOf(id)?.statements.parsed(statement, isCached);
    return isCached;
  }

  describe({ id }: NodeLink, statement: SharedStatement, columns: Columns): void {
    this.#user.serverOf(id)?.statements.describe(statement, columns);
  }

  invalidate({ id }: NodeLink, statement: SharedStatement): void {
    this.#user.serverOf(id)?.statements.invalidate(statement);
  }

  get autoPrepares(): boolean {
    return this.#user.pools.engine.config.auto_prepare && this.#user.mode !== "session";
  }

  autoPrepare(
    link: NodeLink,
    parse: UnnamedParse,
    request: Uint8Array,
    generation: number,
  ): Uint8Array | undefined {
    const { pools, settings } = this.#user;
    const cache = this.#shareableCache(link.id);
    const statement = cache && pools.autoStatements.use(parse, parseKeyOf(settings), link.id);
    if (cache === undefined || statement === undefined) return undefined;
    const { config, clock } = pools.engine;
    const rewriter = new AutoPreparedRequest(statement, cache, generation, clock());
    const messages = rewriter.rewrite(request, config.max_prepared_statements);
    if (messages === undefined) return undefined;
    link.rewriter = rewriter;
    link.hasAutoPrepared = true;
    return messages;
  }

  #shareableCache(node: NodeId): StatementCache | undefined {
    return this.#canSharePlans(node) ? this.#user.serverOf(node)?.statements : undefined;
  }

  /** An IMMUTABLE function can embed a custom setting in a plan, and is not always detected. */
  #canSharePlans(node: NodeId): boolean {
    const user = this.#user;
    if (user.needsOwnPlans || hasCustomSettings(user.settings)) return false;
    return user.canShareParse(node) && !user.mayParseDifferently(node);
  }

  /** Whether the client's current settings match those of the shared statement. */
  #parsesSame(node: NodeId, { settings }: SharedStatement): boolean {
    return !this.#user.mayParseDifferently(node) && settings === parseKeyOf(this.#user.settings);
  }
}
