/**
 * Types for the scripts of native replication (`ReplicaGroup`, `Segments`, `CopyToAll`). A script is a
 * generator that handles messages of the client step by step, and yields what it waits for.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import { syncMessage } from "../../protocol/internal_messages.ts";
import type { Protocol } from "../../routing/route.ts";
import type { OtherSessions } from "../handler/other_sessions.ts";
import type { ReplicationPorts, SessionPorts } from "../handler/ports.ts";
import type { HandledSession } from "../handler/request_handler.ts";
import type { SessionRouter } from "../router/router.ts";
import { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";

/**
 * What a script waits for. `responses`: all nodes have responded and the state of lost ones is known.
 * `client`: COPY data. `reader`: the client socket has drained. `turn`: the snapshot or commit
 * turn. `columns`: a column lookup on a separate connection.
 */
export type Pause = "responses" | "client" | "reader" | "turn" | "columns";
export type Script<T = void> = Generator<Pause, T, void>;

/** Messages of the client that run together, on one node or on several. */
export type NodeRequest = {
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  readonly protocol: Protocol;
  /** The messages execute something, and do not only parse or describe. */
  readonly executes: boolean;
  /** When the only node that runs the messages is lost, another node may repeat them. */
  readonly repeatable: boolean;
  /** The implicit transaction ends with these messages: the client waits for ReadyForQuery. */
  readonly last: boolean;
  /**
   * The messages execute something or create a portal, so a Sync after them would end their work.
   */
  readonly needsTransaction: boolean;
  /** Whether a node takes its snapshot for these messages, unless it has one. */
  readonly requiresSnapshot: boolean;
  /**
   * Setup in the same transaction: locks, and main node queries whose results are substituted into
   * the messages. Returns the error, if any.
   */
  readonly prelude: PreludeSteps | undefined;
  /** The locks that `prelude` takes on the tables whose sequences the statement uses. */
  readonly sequenceLocks: readonly InsertLock[];
  /**
   * Receives the transaction start time, requested from the main node in the same write. It is
   * substituted into the other nodes' messages.
   */
  readonly onTimestamp: ValueLookup["onValues"] | undefined;
  /** The messages for this node, ending with one that produces ReadyForQuery. */
  message(replica: Replica): Uint8Array;
  /** Changes a ParameterDescription for the client. */
  readonly parameters: ((frame: Uint8Array) => Uint8Array) | undefined;
  /** What this node needs before the messages. */
  before(replica: Replica): MissingStatements | undefined;
  /** Called when the messages are queued for this node. `exchange` receives the response. */
  onSend(replica: Replica, exchange: Exchange): void;
  /** The statements that the messages of a batch execute. */
  readonly statements?: readonly Executed[];
  /** The client's leading BEGIN, savepoints and SETs, not yet sent to any node. */
  readonly leadingBegin?: LeadingBegin;
};

/** `at` is the index of the Execute message in its batch. */
type Executed = Pick<NodeRequest, "analysis" | "sql"> & { readonly at: number };

export type LeadingBegin = {
  readonly begin: NodeRequest;
  /** The number of its messages. */
  readonly count: number;
  /** BEGIN together with the following messages. */
  readonly whole: NodeRequest;
  /** In snapshot isolation: the number of these messages after which a node has its snapshot; 0 when none takes it. */
  readonly snapshotAfter: number;
};

export type MissingStatements = {
  /** The messages that prepare the missing statements, without a Sync. */
  readonly messages: Uint8Array[];
  /** Called if the messages fail, to mark the statements as missing again. */
  readonly undo: Undo[];
};

export type Undo = (failed: Exchange) => void;

/** `done`, or the internal query's error; undefined if the main node was lost. */
export type Prelude = "done" | Uint8Array | undefined;

export type Outcome = {
  readonly failed: boolean;
  /** The number of messages completed before any error. */
  readonly completed: number;
  /** The last CommandComplete or similar message, if the client has not received it yet. */
  readonly unsentCompletion: Uint8Array | undefined;
  /** The client has received ReadyForQuery too. */
  readonly isReadySent: boolean;
  /**
   * Set if the only executing node was lost: the number of CommandComplete messages forwarded until
   * then.
   */
  readonly lostAfter?: number;
};

/** Runs the preparation on the main node and the others. */
export type PreludeSteps = (main: Replica, others: readonly Replica[]) => Script<Prelude>;

/** The columns of a row. */
export type Values = readonly (string | null)[];

/** Expressions that the main node evaluates, and the function that receives the values. */
export type ValueLookup = {
  readonly expressions: readonly string[];
  onValues(values: Values): void;
};

/** One node's result for an internal query. */
export type InternalResult = {
  readonly rows: readonly Uint8Array[];
  readonly error: Uint8Array | undefined;
  readonly lost: boolean;
};

/** The parts of the session that the scripts use. */
export interface ReplicaGroupHost {
  readonly client: HandledSession;
  readonly ports: SessionPorts;
  readonly replication: ReplicationPorts;
  readonly router: SessionRouter;
  readonly others: OtherSessions;
  /** Whether the client socket is applying backpressure. */
  readonly isClientFull: boolean;
  toClient(bytes: Uint8Array): void;
  /** Resumes the waiting script. */
  wake(): void;
}

/** A node and its exchange. */
export type NodeExchange = { readonly replica: Replica; readonly exchange: Exchange };

/** Sends each node a Sync, which has no effect inside the client's transaction block. */
export function* syncAll(replicas: readonly Replica[]): Script {
  for (const replica of replicas) replica.send(new Exchange("nothing"), syncMessage);
  yield "responses";
}

/** The session has ended: this script is never resumed. */
export function* suspendForever(): Script<never> {
  for (;;) yield "responses";
}
