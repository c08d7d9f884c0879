/** A client's prepared statements in transaction pooling. */
import type { NodeId } from "../../../core/base/state.ts";
import type { PoolMode } from "../../../core/config/pool_modes.ts";
import type { NodeLink } from "../../session/protocol/pending_response.ts";
import { AutoPreparedRequest } from "../../session/statements/auto_prepared_request.ts";
import type { Columns, Description } from "../../session/statements/columns.ts";
import type {
  CachedStatement,
  LastingStatement,
  SharedStatement,
  StatementCache,
  StatementSharing,
  UnnamedParse,
} from "../../session/statements/shared_statements.ts";
import type { StatementUsage } from "../../session/statements/statement_usage.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { SessionStateTracker } from "../inspection/session_state_tracker.ts";
import type { PoolContext } from "../pool_context.ts";
import type { LocalSettings } from "../settings/local_settings.ts";
import {
  hasCustomSettings,
  parseKeyOf,
  type SessionSettings,
} from "../settings/session_settings.ts";
import { hasPlansOfOtherRole, needsOwnPlans } from "./plan_isolation.ts";

export interface StatementUser {
  readonly mode: PoolMode;
  readonly pool: PoolContext;
  readonly settings: SessionSettings;
  readonly localSettings: LocalSettings;
  readonly tracker: SessionStateTracker | undefined;
  connectionOf(node: NodeId): ConnectionState | undefined;
}

export class ClientStatements implements StatementSharing {
  readonly #user: StatementUser;

  constructor(user: StatementUser) {
    this.#user = user;
  }

  of(parse: Uint8Array): SharedStatement {
    return this.#user.pool.statements.of(parse, parseKeyOf(this.#user.settings));
  }

  lastingOf(
    parse: Uint8Array,
    columns: Columns,
    description: Description | undefined,
  ): LastingStatement {
    const { pool, settings } = this.#user;
    const statement = pool.statements.lastingOf(parse, parseKeyOf(settings), columns);
    if (description === undefined) statement.expire();
    else statement.validate(description, pool.engine.clock());
    return statement;
  }

  recordReparse(link: NodeLink, sql: string, shared: SharedStatement | undefined): void {
    const hasCopy = shared !== undefined && this.usageOf(link, shared) !== undefined;
    const reason = hasCopy ? "statement_outdated" : "statement_not_cached";
    this.#user.pool.isolation.record("reparse", { reason, sql });
  }

  find({ id }: NodeLink, statement: SharedStatement): CachedStatement | undefined {
    if (!this.#parsesSame(id, statement)) return undefined;
    return this.#user.connectionOf(id)?.statements.find(statement);
  }

  usageOf({ id }: NodeLink, statement: SharedStatement): StatementUsage | undefined {
    return this.#user.connectionOf(id)?.statements.usageOf(statement);
  }

  reprepare({ id }: NodeLink, statement: SharedStatement): readonly SharedStatement[] {
    const limit = this.#user.pool.engine.config.max_prepared_statements;
    return this.#user.connectionOf(id)?.statements.reprepare(statement, limit) ?? [];
  }

  parsed({ id }: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean {
    const isCached = !hasFailed && this.#parsesSame(id, statement);
    this.#user.connectionOf(id)?.statements.parsed(statement, isCached);
    return isCached;
  }

  describe({ id }: NodeLink, statement: SharedStatement, columns: Columns): void {
    this.#user.connectionOf(id)?.statements.describe(statement, columns);
  }

  invalidate({ id }: NodeLink, statement: SharedStatement): void {
    this.#user.connectionOf(id)?.statements.invalidate(statement);
  }

  get autoPrepares(): boolean {
    return this.#user.pool.engine.config.auto_prepare && this.#user.mode !== "session";
  }

  autoPrepare(
    link: NodeLink,
    parse: UnnamedParse,
    request: Uint8Array,
    generation: number,
  ): Uint8Array | undefined {
    const { pool, settings } = this.#user;
    const cache = this.#shareableCache(link.id);
    const statement = cache && pool.autoStatements.use(parse, parseKeyOf(settings), link.id);
    if (cache === undefined || statement === undefined) return undefined;
    const { config, clock } = pool.engine;
    const rewriter = new AutoPreparedRequest(statement, cache, generation, clock());
    const messages = rewriter.rewrite(request, config.max_prepared_statements);
    if (messages === undefined) return undefined;
    link.rewriter = rewriter;
    link.hasAutoPrepared = true;
    return messages;
  }

  #shareableCache(node: NodeId): StatementCache | undefined {
    return this.#canSharePlans(node) ? this.#user.connectionOf(node)?.statements : undefined;
  }

  /** An IMMUTABLE function can embed a custom setting in a plan, and is not always detected. */
  #canSharePlans(node: NodeId): boolean {
    const user = this.#user;
    if (needsOwnPlans(user.pool) || hasCustomSettings(user.settings)) return false;
    return !user.localSettings.isChangedOn(node) && !this.#mayParseDifferently(node);
  }

  /** Whether the statement means the same for this client now as for the others that share it. */
  #parsesSame(node: NodeId, { kind, settings }: SharedStatement): boolean {
    const user = this.#user;
    if (settings !== parseKeyOf(user.settings) || this.#mayParseDifferently(node)) return false;
    if (!user.localSettings.affectsNamesOn(node)) return true;
    // Only a lasting statement has verified columns, which another search_path could change.
    const connection = user.connectionOf(node);
    return (
      kind === "lasting" && connection !== undefined && !hasPlansOfOtherRole(user.pool, connection)
    );
  }

  /** Whether the client may have temporary objects, or settings that its parse key lacks. */
  #mayParseDifferently(node: NodeId): boolean {
    const { localSettings, tracker } = this.#user;
    if (localSettings.affectsParsingOn(node)) return true;
    if (tracker?.hasUnnamedChanges(node) || tracker?.mayBePinnedByTemporaries(node)) return true;
    return this.#user.connectionOf(node)?.driftAffectsParsing === true;
  }
}
