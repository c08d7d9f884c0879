/** A client's prepared statements in transaction pooling. */
import type { NodeId } from "../../../core/base/state.ts";
import type { PoolMode } from "../../../core/config/pool_modes.ts";
import { AutoPreparer } from "../../auto_prepare/auto_preparer.ts";
import type { PreparingClient } from "../../auto_prepare/preparing_client.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { parseKeyOf } from "../../server/session_settings.ts";
import type { Columns } from "../../session/statements/columns.ts";
import type { SharedStatement } from "../../session/statements/shared_statements.ts";
import type { StatementCopy } from "../../session/statements/statement_cache.ts";
import type { StatementSharing } from "../../session/statements/statement_sharing.ts";
import type { StatementEntry } from "../../session/statements/statement_table.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import { hasPlansOfOtherRole } from "./plan_isolation.ts";

export interface StatementUser extends PreparingClient {
  readonly pool: PoolContext;
  readonly mode: PoolMode;
  connectionOf(node: NodeId): ConnectionState | undefined;
}

export class ClientStatements implements StatementSharing {
  readonly #user: StatementUser;
  /** Created lazily. */
  #auto: AutoPreparer | undefined;

  constructor(user: StatementUser) {
    this.#user = user;
  }

  get auto(): AutoPreparer | undefined {
    const user = this.#user;
    if (!user.pool.engine.config.auto_prepare || user.mode === "session") return undefined;
    this.#auto ??= new AutoPreparer(user);
    return this.#auto;
  }

  get versionChanges(): number {
    return this.#user.pool.implicitCode.catalog.versionChanges;
  }

  of(parse: Uint8Array): StatementEntry {
    return this.#user.pool.statements.of(parse, parseKeyOf(this.#user.settings));
  }

  reliesOnConstantFolding(entry: StatementEntry): boolean {
    entry.reliesOnConstantFolding ??=
      entry.parse !== undefined &&
      this.#user.pool.planChecks.analyze(entry.parse) === "constant_folding";
    return entry.reliesOnConstantFolding;
  }

  recordReparse(link: NodeLink, sql: string, shared: SharedStatement | undefined): void {
    const hasCopy = shared !== undefined && this.peek(link, shared) !== undefined;
    const reason = hasCopy ? "statement_outdated" : "statement_not_cached";
    this.#user.pool.isolation.record("reparse", { reason, sql });
  }

  find({ id }: NodeLink, statement: SharedStatement): StatementCopy | undefined {
    if (!this.#parsesSame(id, statement)) return undefined;
    return this.#user.connectionOf(id)?.statements.find(statement);
  }

  peek({ id }: NodeLink, statement: SharedStatement): StatementCopy | undefined {
    return this.#user.connectionOf(id)?.statements.peek(statement);
  }

  reprepare(
    { id }: NodeLink,
    statement: SharedStatement,
    signature: string | undefined,
  ): readonly SharedStatement[] {
    const cache = this.#user.connectionOf(id)?.statements;
    if (cache === undefined) return [];
    cache.reprepare(statement).signature = signature;
    return cache.evict(this.#user.pool.engine.config.max_prepared_statements);
  }

  parsed({ id }: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean {
    const isUsable = !hasFailed && this.#parsesSame(id, statement);
    this.#user.connectionOf(id)?.statements.parsed(statement, isUsable);
    return isUsable;
  }

  describe({ id }: NodeLink, statement: SharedStatement, columns: Columns, signature?: string) {
    this.#user.connectionOf(id)?.statements.describe(statement, columns, signature);
  }

  invalidate({ id }: NodeLink, statement: SharedStatement): void {
    this.#user.connectionOf(id)?.statements.invalidate(statement);
  }

  /** Whether the statement means the same for this client now as for the others that share it. */
  #parsesSame(node: NodeId, { successor, settings }: SharedStatement): boolean {
    const user = this.#user;
    if (settings !== parseKeyOf(user.settings) || user.mayParseDifferently(node)) return false;
    if (!user.localSettings.affectsNamesOn(node)) return true;
    // Another search_path could change the columns, which are verified only after a first execution.
    const connection = user.connectionOf(node);
    if (successor !== undefined || connection === undefined) return false;
    return !hasPlansOfOtherRole(user.pool, connection);
  }
}
