/**
 * What routing, pooling and the query cache need to know about a statement. Computed once from the
 * parse tree and shared, as it is independent of cluster, session and settings. See
 * docs/reference/routing.md.
 */

import type { FunctionName, RelationName } from "../syntax/parse_tree.ts";
import type { Statement, TransactionControl } from "../syntax/statement.ts";
import type { LockCall } from "./advisory_locks.ts";
import type { CacheAnalysis } from "./cache_analysis.ts";
import type { Reference } from "./code/references.ts";
import type { DdlScope } from "./ddl_scope.ts";
import type { Destination, KindReason } from "./destination.ts";
import type { FastPathKind } from "./fast_path_kind.ts";
import type { PoolEffects } from "./pool_effects.ts";
import type { Executed, PrepareAnalysis } from "./prepare_analysis.ts";
import type { ReplicationAnalysis } from "./replication_analysis.ts";
import type { AddedState, SessionStateLevel } from "./session_effects.ts";
import type { IndirectTempAccess } from "./session_objects.ts";
import type { StateFlagChanges } from "./session_state_flags.ts";
import type { SettingStatement } from "./setting_statements.ts";
import type { SignalCall } from "./signal_calls.ts";
import type { BlockBehavior } from "./transaction_block.ts";
import type { NodeSettingScope, SettingChange } from "./tree_scan.ts";

/** The kinds of statements that `SHOW pool_backend_stats` counts. */
export type StatementCounter = "select" | "insert" | "update" | "delete" | "ddl" | "other";

export type StatementAnalysis = ReplicationAnalysis & {
  /** The first statement of the text. The others are only in `multiStatement` and the lists. */
  readonly statement: Statement;
  readonly destination: Destination;
  readonly reason: KindReason;
  /** READ_WITH_COMMENTS, READ_TRIMMED and READ_AS_WRITTEN. */
  readonly readBits: number;
  readonly multiStatement: boolean;
  /** False if parsing was skipped because of length or legacy backslash escapes. */
  readonly isAnalysed: boolean;
  /**
   * A multi-statement query that changes only the session and must run on all nodes: driver setup,
   * or a connection reset that may start with ROLLBACK. SETs may be followed by SHOW
   * transaction_isolation.
   */
  readonly onlySettings: boolean;
  /** RESET ALL is among them. */
  readonly resetsAll: boolean;
  /** Setting changes of all statements, excluding DO blocks and function bodies. */
  readonly settingChanges: readonly SettingChange[];
  /** The parameters of a Bind that could change the session if a function executed them. */
  readonly passedSql?: readonly string[];
  /** The only parameter of a statement that calls currval(), once it is bound. */
  readonly boundSequence?: string | undefined;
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
  /** Defined if the statement is only such a call, which may name a client of pgpool. */
  readonly signalCall: SignalCall | undefined;
  readonly ddlScope: DdlScope;
  readonly stateLevel: SessionStateLevel;
  /** The only state is from transaction-local set_config(). */
  readonly hasOnlyLocalState: boolean;
  readonly addedState: AddedState;
  readonly lockCall: LockCall | undefined;
  readonly stateFlags: StateFlagChanges;
  /** Every PREPARE of the text. */
  readonly prepares: readonly PrepareAnalysis[];
  /** DEALLOCATE targets in a multi-statement query; "" for ALL. */
  readonly deallocates: readonly string[];
  /**
   * For each, the number of CommandComplete messages that proves it ran. The last statement gets
   * none if the implicit commit fails.
   */
  readonly deallocatesAfter: readonly number[];
  /** Names that a multi-statement query may execute before it deallocates or prepares them. */
  readonly executesFirst: readonly string[];
  /** Names deallocated or prepared before any of `userFunctions` can run; "" for DEALLOCATE ALL. */
  readonly changesFirst: readonly string[];
  /** Whether a read may reach temporary objects through the functions or types that it names. */
  readonly indirectTempAccess: IndirectTempAccess;
  /** Whether it reads something that exists only in the session on the primary, such as cursors. */
  readonly readsSessionState: boolean;
  /** May read a sequence value generated by an earlier statement of the session. */
  readonly readsCurrval: boolean;
  /** The custom settings that its first statement reads by a constant name. */
  readonly customSettingsRead: readonly string[];
  /** Whether only the primary can run the statement, or returns the right result. */
  readonly needsPrimary: boolean;
  /** Whether the SQL itself uses the transaction's start time, as now() does. */
  readonly usesTransactionTime: boolean;
  readonly executes: Executed | undefined;
  /**
   * The highest `$n` that the server sees at Parse; 0 if none. Undefined if the query was too long
   * to scan.
   */
  readonly lastParameter: number | undefined;
  /** The cursor that DECLARE, FETCH, MOVE or CLOSE names. */
  readonly cursor: string | undefined;
  /** All transaction control statements, including savepoint commands, in order. */
  readonly controls: readonly TransactionControl[];
  /** What a BEGIN or SET in the text makes SERIALIZABLE: its transaction, or the session's default. */
  readonly serializes: "nothing" | "transaction" | "default";
  readonly statementCount: number;
  /** A multi-statement query contains COMMIT or ROLLBACK. */
  readonly containsTransactionEnd: boolean;
  /** The number of statements before the first transaction end. */
  readonly firstEndIndex: number;
  readonly firstEndIsRollback: boolean;
  /** A multi-statement query contains CLOSE or ROLLBACK TO. */
  readonly containsClose: boolean;
  /** How many of several statements may be a SAVEPOINT, RELEASE or ROLLBACK TO. */
  readonly savepointsWithin: "none" | "some" | "all";
  /** A multi-statement query contains COPY. */
  readonly containsCopy: boolean;
  /** Whether a later statement of the text may write. (Pgpool-II examines only the first one.) */
  readonly laterWrites: boolean;
  /** Settings that the other nodes do not get: set_config(), and SET among other statements. */
  readonly nodeSettingScope: NodeSettingScope;
  /** May change the role through a statement missing from `settingChanges`. */
  readonly mayChangeRole: boolean;
  /** Whether the code of a DO block seems to change a setting beyond its transaction. */
  readonly setsInDoBlock: boolean;
  /** Whether a statement may take a lock that standbys replay. */
  readonly locksExclusively: boolean;
  /** The functions in all statements that may change the session of the server. */
  readonly userFunctions: readonly FunctionName[];
  /** `TreeScan.mentions` of all statements. */
  readonly mentions: readonly string[];
  /** The tables of all statements; undefined if one may use others, as FETCH and DDL do. */
  readonly usedTables: readonly RelationName[] | undefined;
  /** The writes to `usedTables`. */
  readonly writes: readonly Reference[];
  readonly poolEffects: PoolEffects;
  /** For the query cache. */
  readonly cache: CacheAnalysis;
  /** Behavior when wrapped in an internal transaction block. */
  readonly blockBehavior: BlockBehavior;
  /** Whether this statement changes nothing in the session but the state of its transaction. */
  readonly isStateless: boolean;
  /** Whether this is a read without any effect on the session. */
  readonly isStatelessRead: boolean;
  /** Classification for the native replication fast path. */
  readonly fastPathKind: FastPathKind;
};
