/**
 * Native replication: rewrites statements for several nodes and determines which tables to lock
 * first.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { READ_AS_WRITTEN } from "../../../core/sql/analysis/read_bits.ts";
import { needsRewriting } from "../../../core/sql/analysis/replicated_facts.ts";
import { type InsertLock, insertLockOf } from "../../../core/sql/rewrite/insert_lock.ts";
import {
  type RewriteContext,
  type Rewriting,
  withLiterals,
} from "../../../core/sql/rewrite/rewrite.ts";
import { noTable } from "../../../core/sql/rewrite/table_columns.ts";
import { areSameSql } from "../../../core/sql/syntax/any_encoding.ts";
import { isLongerThan } from "../../../core/wire/encodings.ts";
import type { SessionCatalog } from "../../cache/session_catalog.ts";
import { type StatementParser, TEXT_LENGTH_MAX } from "../../parser/parser.ts";
import { withExecuted } from "../../routing/prepared_statements.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import type { NodeText } from "../statements/settled_statements.ts";
import type { StatementRegistry } from "../statements/statement_registry.ts";

const nothing: readonly never[] = [];

type Surroundings = {
  readonly statements: StatementRegistry;
  readonly catalog: SessionCatalog;
  readonly parser: StatementParser;
  rules(): RoutingRules;
  facts(sql: string): StatementFacts;
};

/**
 * Compares two results of `dependenciesOf`. A statement whose table is missing is left alone, since
 * no node could re-prepare it.
 */
export const needsRenewal = (before: readonly unknown[], now: readonly unknown[]): boolean =>
  now.some((each, i) => each !== before[i]) && !now.includes(undefined) && !now.includes(noTable);

export class NodeTexts {
  readonly #with: Surroundings;
  /** The rewritten PREPAREs of the current query, keyed by SQL because a name may occur twice. */
  readonly rewritten = new Map<string, NodeText>();

  constructor(surroundings: Surroundings) {
    this.#with = surroundings;
  }

  /**
   * The SQL rewrite for several nodes (core/sql/rewrite/rewrite.ts), if any. Call after routing
   * this statement and before routing the next.
   */
  rewriting(facts: StatementFacts, sql: string): Rewriting | undefined {
    this.rewritten.clear();
    if (!needsRewriting(facts, this.#rewriteContext)) return undefined;
    const rewriting = this.#with.parser.rewriting(sql, facts, this.#rewriteContext);
    for (const { sql } of rewriting === undefined ? [] : facts.prepares) {
      this.rewritten.set(sql, this.#preparedAs(sql));
    }
    return rewriting;
  }

  /** Resolves when the parser has reloaded; undefined if it is ready. */
  get parserReloading(): Promise<void> | undefined {
    return this.#with.parser.reloading;
  }

  /** Whether the SQL is sent unchanged although it may need values from the main node. */
  isLeftUnread(facts: StatementFacts, sql: string): boolean {
    if (!facts.isAnalysed) return true;
    return isLongerThan(sql, TEXT_LENGTH_MAX) && needsRewriting(facts, this.#rewriteContext);
  }

  readonly #rewriteContext: RewriteContext = {
    columnsOf: (table) => this.#with.catalog.columns(table),
    addedTo: (name) => this.#with.statements.known(name)?.added ?? nothing,
  };

  /** The PREPARE for the nodes, and the values that each EXECUTE must add. */
  #preparedAs(sql: string): NodeText {
    const rewriting = this.#with.parser.rewriting(sql, this.#with.facts(sql), this.#rewriteContext);
    const text = rewriting === undefined ? sql : withLiterals(sql, rewriting, nothing);
    const { asked: added = nothing, first = 0 } = rewriting?.prepares[0] ?? {};
    return { text, added, first };
  }

  /**
   * The target table may have gained a current-time default since PREPARE. That must be substituted
   * too, so the statement is re-prepared on every node.
   */
  renewPrepared(name: string): void {
    const known = this.#with.statements.bySql(name);
    if (known === undefined) return;
    const filled = known.fills.map((table) => this.#with.catalog.columns(table));
    if (!needsRenewal(known.filled, filled)) return;
    const renewed = this.#preparedAs(known.sql);
    if (!areSameSql([renewed.text, ...renewed.added], [known.text, ...known.added]))
      known.nodes = nothing;
    known.rewrite(renewed);
    known.filled = filled;
  }

  /**
   * What the rewrite depends on: its tables' columns and the values added to the statements it
   * executes. Object identity is stable until the catalogs are queried again.
   */
  basisOf({ fills, executed }: StatementFacts): readonly unknown[] {
    const { columnsOf, addedTo } = this.#rewriteContext;
    return [...fills.map(columnsOf), ...executed.map(addedTo)];
  }

  /**
   * The locks that the statement needs before it goes to several nodes, in the order in which all sessions
   * take them (core/sql/rewrite/insert_lock.ts). Must be called like `rewriting`.
   */
  insertLocks(facts: StatementFacts, sql: string): readonly InsertLock[] {
    const { executed, prepares } = facts;
    let targets = withExecuted("inserts", facts, this.#with.statements);
    for (const here of prepares)
      if (executed.includes(here.name)) targets = [...targets, ...here.inserts];
    if (targets.length === 0) return nothing;
    const { insertLock: enabled, readBit } = this.#with.rules();
    const locks: InsertLock[] = [];
    for (const target of targets) {
      const table = this.#with.catalog.columns(target);
      if (table === undefined || table.columns.length === 0) continue;
      const trimmed = readBit !== READ_AS_WRITTEN;
      const lock = insertLockOf({ text: sql, trimmed, enabled, table });
      if (lock !== undefined) locks.push(lock);
    }
    return locks.sort((a, b) => (a.table < b.table ? -1 : 1));
  }
}
