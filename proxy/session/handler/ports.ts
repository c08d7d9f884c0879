/** The interfaces between the parts of a session, and between a session and the program around it. */
import type { AdminAnswer } from "../../../core/admin/answer.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { RouteReason } from "../../../core/routing/reasons.ts";
import type { Leaves, StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { SettingChange } from "../../../core/sql/analysis/tree_findings.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import type { QuestionWaits } from "../../stats/question_waits.ts";
import type { SessionCache } from "../cache/session_cache.ts";
import type { CopyIn } from "../forwarding/copy_in.ts";
import type { Unanswered } from "../forwarding/failover/unanswered.ts";
import type { RepetitionCounter } from "../forwarding/fast_path/relayed_routes.ts";
import type { RequestRelay } from "../forwarding/fast_path/request_relay.ts";
import type { NodeTransactions } from "../forwarding/node_transactions.ts";
import type { SessionNodes } from "../forwarding/nodes.ts";
import type { Outbound } from "../forwarding/outbound.ts";
import type { Replies } from "../forwarding/replies.ts";
import type { Segment } from "../forwarding/segment.ts";
import type { ByteSink, NodeLink } from "../protocol/due_response.ts";
import type { SessionRouter } from "../routing/router.ts";
import type { StatementSharing } from "../statements/shared_statements.ts";
import type { ChunkCount } from "./other_sessions.ts";
import type { GateUse, Turn } from "./snapshots.ts";

/** The reason why a session has ended, which decides whether its connections can serve another client. */
export type SessionEnd =
  /** The client has sent Terminate. The connections can be used again after the reset queries. */
  | { readonly kind: "terminate" }
  /** The client has broken the protocol, or a needed node is gone. The client has received the error. */
  | { readonly kind: "broken"; readonly why: string };

/** The message that sends a statement to a node: "" for a Query, or one of the extended protocol. */
export type NodeStatementLabel = "" | "Parse" | "Bind" | "Execute";

/** The functions that a session calls. */
export interface SessionPorts {
  readonly client: ByteSink;
  /** Whether a PAUSE keeps messages of the client from the session. */
  readonly isHeld?: boolean;
  /** Is called at least once. */
  ended(end: SessionEnd): void;
  /** The session has thrown this, and ends. */
  logError(error: unknown): void;
  /** The session no longer uses this node. Its connection must be closed, and the set cannot be pooled. */
  dropped(link: NodeLink, why: string): void;
  /** Runs `task` after the current chunk of bytes. */
  soon(task: () => void): void;
  /**
   * A server has announced the end of the connection, and may have terminated this session only. The answer
   * comes as `Session.verdict`, never before this function returns.
   */
  saidGoodbye(link: NodeLink): void;
  /** A statement waits for a primary. `Session.nodesChanged` must be called when there is one. */
  primaryNeeded(): void;
  /**
   * These nodes have answered differently from the others, so their data differ. Resolves to whether they
   * are detached. The session first learns of their lost connections as usual.
   */
  disagreed(links: readonly NodeLink[], why: string): Promise<boolean>;
  /** Undefined when the session has its own connections. */
  readonly leases?: SharedConnections | undefined;
  /** Runs `task` after this time. The relay does not catch up for it. */
  later?(task: () => void, afterMs: number): void;
  /** The shared prepared statements, when connections are shared. */
  readonly statements?: StatementSharing | undefined;
  /** Another node is the primary from now on. */
  primaryMoved(from: NodeLink, to: NodeLink): void;
  /** A complete ParameterStatus message of a node, which the next session on that connection needs too. */
  parameterStatus(link: NodeLink, frame: Uint8Array): void;
  /** Answers a command of pgpool: SHOW pool_nodes, PGPOOL SET and others. */
  answer(sql: string, facts: StatementFacts): AdminAnswer;
  readonly notes: StatementNotes;
}

/** The connections of a session that shares them with others. */
export interface SharedConnections {
  /**
   * Whether the session may send something to all these nodes now. Otherwise it waits for
   * `Session.nodesChanged`.
   */
  hold(links: readonly NodeLink[]): boolean;
  /** Whether a statement waits for a connection. */
  readonly isWaiting?: boolean;
  /** Must be called before `hold` for a statement that calls currval() or lastval(). "wait": all answers must come first. */
  willReadLastNumber(): "wait" | undefined;
  /** Whether the client has no connection, the settings of its log-in, and no plans that depend on settings. */
  readonly isAsAtLogin?: boolean;
  /** From now on currval() and lastval() must not find the numbers that the client has drawn. */
  forgetLastNumbers?(): void;
  /** Whether the session has no connection to this node, and waits for none. */
  isFree(node: NodeId): boolean;
  /** Whether a transaction can begin before the session has a connection to this node. */
  isWithout(node: NodeId): boolean;
  /** Whether the connection to this node may have settings that pgpool has not read back. */
  awaitsExamination(node: NodeId): boolean;
  /** Examines and gives back the connections that are at rest, although a message waits. No answer may be due. */
  examineNow(): void;
  /** pgpool itself has answered in the place of this node. The session must receive the answer. */
  heardInstead(node: NodeId, bytes: Uint8Array): void;
  /** A statement is about to be sent to a node. `StatementNotes.sent` calls this too. */
  note(node: NodeId, label: NodeStatementLabel, sql: string, facts: StatementFacts): void;
  /** Whether views or policies may set something, so that `note` must hear of each read. */
  readonly hiddenCode: { readonly mayReadsLeave: boolean };
  /** The client calls a function by its OID, or executes or closes a portal that pgpool does not know. */
  ranUnknown(node: NodeId): void;
  /** What the session has left on its connections. Undefined when only the session knows. */
  readonly left: Leaves | undefined;
  /** Whether the client has set its default isolation level, which standbys may not have. */
  readonly setsIsolation: boolean;
  /** Whether its role or database has the default SERIALIZABLE, with which standbys refuse reads. */
  readonly startsSerializable?: boolean;
  /** Whether each request must end outside of a transaction block (`pool_mode = statement`). */
  readonly refusesBlocks: boolean;
  /** A request has left a transaction block open although that is refused. This ends the session. */
  refuseBlock(): void;
  /** Undefined when the statement resets none of the client's start-up parameters. */
  restorationAfter(facts: StatementFacts): Restoration | undefined;
  /** The last ParameterStatus message of this name on the connection to this node. */
  reportOf(node: NodeId, name: string): Uint8Array | undefined;
}

/** The SETs that give a shared connection the client's start-up parameters again. Each node gets equally many. */
export type Restoration = {
  readonly onPrimary: readonly string[];
  readonly onStandbys: readonly string[];
  /** What they do to the settings. */
  readonly changes: readonly SettingChange[];
  /** The ParameterStatus messages with these values, by name. */
  readonly reports: ReadonlyMap<string, Uint8Array>;
};

/** Hears of the client's statements, for the log, SHOW and the counters. */
export interface StatementNotes {
  /** Measures how long statements wait for questions of pgpool. */
  readonly waits: QuestionWaits;
  /** The log has lines for the messages of each statement. */
  readonly areLogged?: boolean;
  /** The client runs this statement. */
  statement(sql: string): void;
  /** pgpool cannot parse the client's statement. */
  unparsable(sql: string): void;
  /** A statement was sent to a node. `label` names the message, and `why` is the reason for this node. */
  sent(
    link: NodeLink,
    label: NodeStatementLabel,
    sql: string,
    facts: StatementFacts,
    why: RouteReason,
  ): void;
  /**
   * Returns what counts further plain statements like this one, in place of `statement` and `sent`. For a further node
   * of the same statement it replaces only `sent`.
   */
  counterOf?(
    link: NodeLink,
    facts: StatementFacts,
    why: RouteReason,
    isFurtherNode?: boolean,
  ): RepetitionCounter;
  /** Records the text of the last statement that such a counter has counted. */
  setLastStatement?(link: NodeLink, sql: string): void;
  /** A node has answered the client's statement with this ErrorResponse. `simple`: it was a Query. */
  refused(link: NodeLink, frame: Uint8Array, simple: boolean): void;
  /** An internal query has returned this ErrorResponse. */
  internalQueryFailed?(link: NodeLink, frame: Uint8Array): void;
  /** A node ends the connection with this FATAL or PANIC error, whether or not `refused` follows. */
  serverEnds?(link: NodeLink, frame: Uint8Array): void;
}

/** The parameters that sessions of native replication and snapshot isolation use. */
export type ReplicationSettings = Pick<
  Config,
  | "backend_clustering_mode"
  | "backends"
  | "num_init_children"
  | "replication_stop_on_mismatch"
  | "failover_if_affected_tuples_mismatch"
  | "insert_lock"
  | "lobj_lock_table"
>;

/** The additional functions for native replication and snapshot isolation. */
export interface ReplicationPorts {
  settings(): ReplicationSettings;
  /** The major version of this node's server. */
  majorOf(link: NodeLink): number;
  /** Writes a warning to the log. */
  warn(message: string, detail?: string): void;
  /** Cancels what this node is running. Resolves when the server has received the request. */
  cancel(link: NodeLink): Promise<void>;
  /**
   * The connection to a node was lost. When the node is still running, `Session.verdict` is called, and
   * this session must end. Otherwise the node is detached.
   */
  lost(link: NodeLink): void;
  /** Runs `setUp` and then `query` on a new connection to this node. Resolves to the query's value, and never rejects. */
  askApart(link: NodeLink, setUp: string, query: string): Promise<string | Error>;
  /** Waits for the session's turn to take a snapshot or to commit. */
  enter(use: GateUse): Turn;
  leave(turn: Turn): void;
  readonly chunks: ChunkCount;
}

/** Receives all messages for the log. A session has an observer only while the log needs it. */
export interface Observer {
  /** The client has sent the message at [at, end). The end of a long one may not have arrived. */
  fromClient(bytes: Uint8Array, at: number, end: number): void;
  fromNode(node: NodeId, type: number): void;
  /** A statement of pgpool was sent to a node. */
  toNode(node: NodeId, statement: string): void;
}

/** The session as the classes use it of which `ForwardedRequests` consists. */
export interface SessionContext {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  /** The session's `ClientStream`. */
  readonly stream: {
    readonly isAtRest: boolean;
    readonly isReadingLast: boolean;
    readonly chunkCount: number;
    readonly hasUnhandled: boolean;
    readonly isMidMessage: boolean;
    readonly waitingType: number | undefined;
    readAgain(bytes: Uint8Array): void;
    pauseForNodes(): void;
    nodeDrained(): void;
  };
  readonly replies: Replies;
  readonly answers: {
    /** A plain statement that was sent as a whole request has had its usual answer. */
    succeededPlainly(facts: StatementFacts, links: readonly NodeLink[]): void;
  };
  /** Analyses the beginning of a long query string. The result is updated while the rest streams to the server. */
  analyseStreamed(beginning: string): StatementFacts;
  readonly unanswered: Unanswered;
  readonly out: Outbound;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly nodeTransactions: NodeTransactions;
  readonly segment: Segment;
  readonly observer: Observer | undefined;
  /** Undefined while the query cache is off. */
  readonly cache: SessionCache | undefined;
  readonly primaryLink: NodeLink;
  /** The state of COPY … FROM STDIN. */
  readonly copyIn: CopyIn;
  /** The client's next request is given to this object first. */
  relay(relay: RequestRelay): void;
  /** Stops reading until all answers have come. Always returns false, which a handler returns in turn. */
  waitDrained(): false;
  /**
   * A message can be read again, as the information that it waited for has come from elsewhere than a node.
   */
  resume(): void;
  /** The message for which the session has stopped reading was answered, and must not be read again. */
  dropStalled(): void;
  readonly ended: boolean;
  /** What the session has left on its servers. */
  readonly left: Leaves;
  /** The state of the cluster or of the session's connections has changed. */
  nodesChanged(): void;
  /** Whether the relay has answered a BEGIN, and nothing has followed. */
  readonly hasRelayedOnlyBegin: boolean;
  /** A transaction has had no statement for some time, so it begins on a server. */
  beginIsDue(): void;
  /** The connection to the node was lost. */
  nodeLost(link: NodeLink, message: string): void;
  /** The client has broken the protocol. It gets an error, and the session ends. */
  violation(message: string): true;
  /** A statement of the client has succeeded, and may have left something on its servers. */
  noteLeft(facts: StatementFacts): void;
  /** A query of the client has succeeded, and no rollback can undo it. */
  noteCommitted(facts: StatementFacts): void;
}
