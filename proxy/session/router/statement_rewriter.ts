/**
 * Native replication: rewrites statements for several nodes and determines which tables to lock
 * first.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { mayDiverge } from "../../../core/sql/analysis/long_writes.ts";
import { READ_AS_WRITTEN } from "../../../core/sql/analysis/read_bits.ts";
import { needsRewriting } from "../../../core/sql/analysis/replication_analysis.ts";
import { type InsertLock, insertLockOf } from "../../../core/sql/rewrite/insert_lock.ts";
import {
  type RewriteContext,
  type Rewriting,
  withLiterals,
} from "../../../core/sql/rewrite/rewrite.ts";
import { noTable } from "../../../core/sql/rewrite/table_columns.ts";
import { areSameSql } from "../../../core/sql/syntax/any_encoding.ts";
import { isLongerThan } from "../../../core/wire/encodings.ts";
import type { SessionCatalog } from "../../catalog/lookups/session_catalog.ts";
import { type StatementParser, TEXT_LENGTH_MAX } from "../../parser/parser.ts";
import { withExecuted } from "../../routing/prepared_statements.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import type { RewrittenPrepare } from "../statements/confirmed_statements.ts";
import type { StatementRegistry } from "../statements/statement_registry.ts";

const none: readonly never[] = [];

export const isTooLong = (sql: string): boolean => isLongerThan(sql, TEXT_LENGTH_MAX);

type RewriterDeps = {
  readonly statements: StatementRegistry;
  readonly catalog: SessionCatalog;
  readonly parser: StatementParser;
  rules(): RoutingRules;
  analysis(sql: string): StatementAnalysis;
};

/**
 * Compares two results of `dependenciesOf`. A statement whose table is missing is left alone, since
 * no node could re-prepare it.
 */
export const needsReprepare = (before: readonly unknown[], now: readonly unknown[]): boolean =>
  now.some((each, i) => each !== before[i]) && !now.includes(undefined) && !now.includes(noTable);

export class StatementRewriter {
  readonly #deps: RewriterDeps;
  /** The rewritten PREPAREs of the current query, keyed by SQL because a name may occur twice. */
  readonly rewritten = new Map<string, RewrittenPrepare>();

  constructor(deps: RewriterDeps) {
    this.#deps = deps;
  }

  /**
   * The SQL rewrite for several nodes (core/sql/rewrite/rewrite.ts), if any. Call after routing
   * this statement and before routing the next.
   */
  rewriting(analysis: StatementAnalysis, sql: string): Rewriting | undefined {
    this.rewritten.clear();
    if (!needsRewriting(analysis, this.#rewriteContext) || isTooLong(sql)) return undefined;
    const rewriting = this.#deps.parser.rewriting(sql, analysis, this.#rewriteContext);
    for (const { sql } of rewriting === undefined ? [] : analysis.prepares) {
      this.rewritten.set(sql, this.#preparedAs(sql));
    }
    return rewriting;
  }

  /** Resolves when the parser has reloaded; undefined if it is ready. */
  get parserReloading(): Promise<void> | undefined {
    return this.#deps.parser.reloading;
  }

  /** Whether the SQL may need values from the main node, but is too long to rewrite. */
  cannotRewrite(analysis: StatementAnalysis, sql: string): boolean {
    return isTooLong(sql) && mayDiverge(analysis, sql, this.#rewriteContext);
  }

  readonly #rewriteContext: RewriteContext = {
    columnsOf: (table) => this.#deps.catalog.columns.of(table),
    addedParameters: (name) => this.#deps.statements.infoOf(name)?.added ?? none,
  };

  /** The PREPARE for the nodes, and the values that each EXECUTE must add. */
  #preparedAs(sql: string): RewrittenPrepare {
    const rewriting = this.#deps.parser.rewriting(
      sql,
      this.#deps.analysis(sql),
      this.#rewriteContext,
    );
    const text = rewriting === undefined ? sql : withLiterals(sql, rewriting, none);
    const { expressions: added = none, first = 0 } = rewriting?.prepares[0] ?? {};
    return { text, added, first };
  }

  /**
   * The target table may have gained a current-time default since PREPARE. That must be substituted
   * too, so the statement is re-prepared on every node.
   */
  reprepare(name: string): void {
    const prepared = this.#deps.statements.bySql(name);
    if (prepared === undefined) return;
    const filled = prepared.fills.map((table) => this.#deps.catalog.columns.of(table));
    if (!needsReprepare(prepared.targetColumns, filled)) return;
    const renewed = this.#preparedAs(prepared.sql);
    if (!areSameSql([renewed.text, ...renewed.added], [prepared.text, ...prepared.added]))
      prepared.nodes = none;
    prepared.rewrite(renewed);
    prepared.targetColumns = filled;
  }

  /**
   * What the rewrite depends on: its tables' columns and the values added to the statements it
   * executes. Object identity is stable until the catalogs are queried again.
   */
  dependenciesOf({ fills, executed }: StatementAnalysis): readonly unknown[] {
    const { columnsOf, addedParameters } = this.#rewriteContext;
    return [...fills.map(columnsOf), ...executed.map(addedParameters)];
  }

  /**
   * The locks that the statement needs before it goes to several nodes, in the order in which all sessions
   * take them (core/sql/rewrite/insert_lock.ts). Must be called like `rewriting`.
   */
  insertLocks(analysis: StatementAnalysis, sql: string): readonly InsertLock[] {
    const { executed, prepares } = analysis;
    let targets = withExecuted("inserts", analysis, this.#deps.statements);
    for (const prepare of prepares)
      if (executed.includes(prepare.name)) targets = [...targets, ...prepare.inserts];
    if (targets.length === 0) return none;
    const { insertLock: enabled, readBit } = this.#deps.rules();
    const locks: InsertLock[] = [];
    for (const target of targets) {
      const table = this.#deps.catalog.columns.of(target);
      if (table === undefined || table.columns.length === 0) continue;
      const trimmed = readBit !== READ_AS_WRITTEN;
      const lock = insertLockOf({ text: sql, trimmed, enabled, table });
      if (lock !== undefined) locks.push(lock);
    }
    return locks.sort((a, b) => (a.table < b.table ? -1 : 1));
  }
}
