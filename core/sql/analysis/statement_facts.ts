/**
 * The facts about a statement that routing, pooling and the query cache need. They are read from the parse
 * tree once, and are the same for all sessions that send the same text. They do not depend on the cluster,
 * the session or settings. docs/routing.md has the rules that use them.
 */

import type { FunctionName, RelationName } from "../syntax/parse_tree.ts";
import type { Statement, TransactionControl } from "../syntax/statement.ts";
import type { CacheFacts } from "./cache_facts.ts";
import type { Destination, KindReason } from "./destination.ts";
import type { HoldingFacts } from "./holdings.ts";
import type { KeptConnectionFacts } from "./kept_connections.ts";
import type { Adds, Leaves } from "./left_in_session.ts";
import type { PlainKind } from "./plain_kind.ts";
import type { Executed, PreparedFacts } from "./prepared_facts.ts";
import type { Redefines } from "./redefines.ts";
import type { ReplicatedFacts } from "./replicated_facts.ts";
import type { Unnamed } from "./session_objects.ts";
import type { SettingStatement } from "./setting_statements.ts";
import type { InBlock } from "./transaction_block.ts";
import type { SetsHere, SettingChange } from "./tree_findings.ts";

/** The kinds of statements that `SHOW pool_backend_stats` counts. */
export type StatementCounter = "select" | "insert" | "update" | "delete" | "ddl" | "other";

export type StatementFacts = ReplicatedFacts & {
  /** The first statement of the text. The others are only in `multiStatement` and the lists. */
  readonly statement: Statement;
  readonly destination: Destination;
  readonly reason: KindReason;
  /** READ_WITH_COMMENTS, READ_TRIMMED and READ_AS_WRITTEN. */
  readonly readBits: number;
  readonly multiStatement: boolean;
  /** False when the text was not parsed, as it is too long or has escapes in the old manner. */
  readonly isAnalysed: boolean;
  /**
   * Whether the text has several statements that all change only the session, so that each node needs them:
   * the settings of a driver, or the reset of a pooled connection, which may begin with ROLLBACK. Behind SETs it may end
   * with SHOW transaction_isolation.
   */
  readonly onlySettings: boolean;
  /** RESET ALL is among them. */
  readonly resetsAll: boolean;
  /** What all statements of the text do to settings, apart from the code of DO and of functions. */
  readonly settingChanges: readonly SettingChange[];
  /** The statements that make those changes for the session, unless the text also does other work. */
  readonly settingStatements: readonly SettingStatement[];
  readonly counter: StatementCounter;
  /**
   * The tables that may be system catalogs or unlogged, in a statement that may be load balanced. (In
   * Pgpool-II only those of a SELECT.)
   */
  readonly readTables: readonly RelationName[];
  /**
   * The tables that may be temporary ones, which no other node has: those of a SELECT, and of a COPY TO or
   * PREPARE that may be load balanced. (In Pgpool-II only those of a SELECT.)
   */
  readonly maybeTemporary: readonly RelationName[];
  /** The functions that may write: those of a SELECT, and of a PREPARE, COPY or EXPLAIN ANALYZE of one. */
  readonly calledFunctions: readonly FunctionName[];
  /**
   * The tables that count as written with dml_adaptive: all of an INSERT, UPDATE, DELETE, MERGE or locking
   * SELECT.
   */
  readonly writtenTables: readonly RelationName[];
  /**
   * The tables and views that all statements of the text change, define or drop. Those of a PREPARE are in
   * `prepares`.
   */
  readonly changedTables: readonly string[];
  /** pg_terminate_backend(pid) or pg_cancel_backend(pid) with a constant, if that decides the node. */
  readonly signalledPid: number | undefined;
  readonly redefines: Redefines;
  readonly leaves: Leaves;
  /** Whether that is only what set_config() sets for the transaction. */
  readonly leavesOnlyLocal: boolean;
  readonly adds: Adds;
  readonly holdings: HoldingFacts;
  /** Every PREPARE of the text. */
  readonly prepares: readonly PreparedFacts[];
  /** The names in all DEALLOCATE statements of a text with several statements; "" for ALL. */
  readonly deallocates: readonly string[];
  /**
   * For each of these, the number of statements that have been answered when it has run. The last statement
   * is not answered when the commit after it fails.
   */
  readonly deallocatesAfter: readonly number[];
  /** The names that a text with DEALLOCATE or PREPARE among its statements may execute before it deallocates or prepares them. */
  readonly executesFirst: readonly string[];
  /** The names that such a text deallocates or prepares before any function of `runs` can run; "" for DEALLOCATE ALL. */
  readonly changesFirst: readonly string[];
  /** Whether a read may reach temporary objects through the functions or types that it names. */
  readonly reachesUnnamed: Unnamed;
  /** Whether it reads something that exists only in the session on the primary, such as cursors. */
  readonly asksSession: boolean;
  /** Whether it may read the number that a sequence has given to an earlier statement of the session. */
  readonly readsLastNumber: boolean;
  /** Whether only the primary can run the statement, or returns the right result. */
  readonly needsPrimary: boolean;
  readonly executes: Executed | undefined;
  /**
   * The highest `$n` that the server knows at the Parse; 0 without parameters. Undefined for a text that was too
   * long to look at each of them.
   */
  readonly lastParameter: number | undefined;
  /** The cursor that DECLARE, FETCH, MOVE or CLOSE names. */
  readonly cursor: string | undefined;
  /** All statements of the text that begin or end a transaction or concern its savepoints, in their order. */
  readonly controls: readonly TransactionControl[];
  /** What a BEGIN or SET in the text makes SERIALIZABLE: its transaction, or the session's default. */
  readonly serializes: "nothing" | "transaction" | "default";
  /** A COMMIT or ROLLBACK is among several statements. */
  readonly endsWithin: boolean;
  /** The number of statements before the first of these ends. */
  readonly endsAfter: number;
  /** Whether the first of these ends is a ROLLBACK. */
  readonly undoesFirst: boolean;
  /** A CLOSE or ROLLBACK TO is among several statements. */
  readonly closesWithin: boolean;
  /** How many of several statements may be a SAVEPOINT, RELEASE or ROLLBACK TO. */
  readonly savepointsWithin: "none" | "some" | "all";
  /** A COPY is among several statements. */
  readonly copiesWithin: boolean;
  /** Whether a later statement of the text may write. (Pgpool-II examines only the first one.) */
  readonly laterWrites: boolean;
  /** Settings that the other nodes do not get: set_config(), and SET among other statements. */
  readonly setsHere: SetsHere;
  /** Whether that may be the role, by a statement that `settingChanges` lacks. */
  readonly hidesRole: boolean;
  /** Whether the code of a DO block seems to change a setting beyond its transaction. */
  readonly setsByBlock: boolean;
  /** Whether a statement may take a lock that standbys replay. */
  readonly locksExclusively: boolean;
  /** The functions in all statements that may change the session of the server. */
  readonly runs: readonly FunctionName[];
  /** The effect on pooled connections. */
  readonly kept: KeptConnectionFacts;
  /** For the query cache. */
  readonly cache: CacheFacts;
  /** The effect of a transaction block that pgpool puts around the text. */
  readonly inBlock: InBlock;
  /** Whether this statement changes nothing in the session but the state of its transaction. */
  readonly isPlain: boolean;
  /** Whether this is a read without any effect on the session. */
  readonly isPlainRead: boolean;
  /** How native replication runs the statement, if nothing else has to be done for it. */
  readonly plainKind: PlainKind;
};
