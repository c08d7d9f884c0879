/** The shared statements of a pool as one session uses them. */

import type { NodeLink } from "../../protocol/pending_response.ts";
import type { Columns } from "./columns.ts";
import type { SharedStatement, StatementUsage } from "./shared_statements.ts";
import type { StatementCopy } from "./statement_cache.ts";
import type { StatementEntry } from "./statement_table.ts";

/**
 * The server's state when it reads the first message of a request. No earlier response is pending,
 * except that of a BEGIN in a simple query (`after_begin_query`) or of an `Opening`.
 */
export type RequestStart = "idle" | "block" | "after_begin_query" | Opening;

/** The BEGIN and further statements that precede a request, without a Sync. */
export type Opening = {
  readonly statementCount: number;
  /** Their messages, if a ROLLBACK follows the request in the same write. */
  readonly rolledBack?: Uint8Array;
};

export const afterBegin: Opening = { statementCount: 1 };

export interface StatementSharing {
  /** Returns the entry for this Parse message, whatever name the client has given. */
  of(parse: Uint8Array): StatementEntry;
  /** Increases when DDL is found on a server, which a standby may replay long after it ran. */
  readonly versionChanges?: number;
  /** Whether a generic plan may raise an error that custom plans avoid. */
  reliesOnConstantFolding?(entry: StatementEntry): boolean;
  /** Counts a repeated Parse. `shared` is undefined if the server uses the client's name. */
  recordReparse?(link: NodeLink, sql: string, shared: SharedStatement | undefined): void;
  /** The copy on this node's connection, if the client may use it. */
  find(link: NodeLink, statement: SharedStatement): StatementCopy | undefined;
  /** This connection's copy, even if its Parse is pending or cannot be shared. */
  peek(link: NodeLink, statement: SharedStatement): StatementCopy | undefined;
  /** Call before parsing the statement there again. Returns the evicted statements to close. */
  reprepare(
    link: NodeLink,
    statement: SharedStatement,
    signature: StatementUsage["signature"],
  ): readonly SharedStatement[];
  /**
   * Call for each Parse response, in `reprepare` order. Returns whether the SQL means the same for
   * other clients.
   */
  parsed(link: NodeLink, statement: SharedStatement, hasFailed: boolean): boolean;
  /** See `StatementCache.describe`. */
  describe(link: NodeLink, statement: SharedStatement, columns: Columns, signature?: string): void;
  /** The statement may not exist there any more. */
  invalidate(link: NodeLink, statement: SharedStatement): void;
  /** Defined while `auto_prepare` is on. */
  readonly auto?: AutoPreparing | undefined;
}

export interface BoundStatement {
  readonly name: string;
  readonly entry: StatementEntry | undefined;
  readonly shared: SharedStatement | undefined;
}

/** The session sends its usual messages after these calls, and sees the usual responses. */
export interface AutoPreparing {
  /**
   * Call before sending a Query or `Parse Bind [Describe] Execute Sync`. Returns whether it runs as
   * a shared statement, which leaves the server without the client's unnamed one.
   */
  prepareRequest(link: NodeLink, request: Uint8Array, start: RequestStart): boolean;
  /**
   * Call for a client's Parse. If it returns true, it has done the work of `reprepare`, and the
   * next messages must be Close, Parse and Describe of `entry.shared`. The copy keeps its plan.
   */
  guardParse(link: NodeLink, entry: StatementEntry, start: RequestStart | undefined): boolean;
  /** The same for an unnamed Parse that is described before its Bind. Returns its entry if so. */
  guardUnnamedParse(
    link: NodeLink,
    parse: Uint8Array,
    start: RequestStart | undefined,
  ): StatementEntry | undefined;
  /** Call before sending a Bind. `values` is its body from the format codes on. */
  onBind(link: NodeLink, statement: BoundStatement, values: Uint8Array): void;
  /** Whether even a first execution may get the generic plan. */
  isApproved(link: NodeLink, entry: StatementEntry): boolean;
}
