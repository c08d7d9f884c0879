/**
 * Types for the scripts of native replication (`ReplicaGroup`, `Segments`, `CopyToAll`). A script is a
 * generator that handles messages of the client step by step, and yields what it waits for.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import type { Protocol } from "../../routing/route.ts";
import type { OtherSessions } from "../handler/other_sessions.ts";
import type { ReplicationPorts, SessionPorts } from "../handler/ports.ts";
import type { HandledSession } from "../handler/request_handler.ts";
import { syncMessage } from "../protocol/own_messages.ts";
import type { SessionRouter } from "../routing/router.ts";
import { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";

/**
 * A script waits for `answers` (all nodes have answered, and the state of lost ones is known), for the
 * data of the `client`, for a slow `reader` to take what it was sent, for its `turn`, or for a table's
 * `columns` from another connection.
 */
export type Pause = "answers" | "client" | "reader" | "turn" | "columns";
export type Script<T = void> = Generator<Pause, T, void>;

/** Messages of the client that run together, on one node or on several. */
export type NodeRequest = {
  readonly sql: string;
  readonly facts: StatementFacts;
  readonly protocol: Protocol;
  /** The messages execute something, and do not only parse or describe. */
  readonly executes: boolean;
  /** When the only node that runs the messages is lost, another node may repeat them. */
  readonly repeatable: boolean;
  /** The implicit transaction ends with these messages: the client waits for ReadyForQuery. */
  readonly last: boolean;
  /** A Sync behind these messages would end what they begin: they execute something, or make a portal. */
  readonly lasting: boolean;
  /** Whether a node takes its snapshot for these messages, unless it has one. */
  readonly looks: boolean;
  /**
   * The preparation in the same transaction: locks, and questions to the main node whose answers change the
   * messages. Returns the error that has ended it.
   */
  readonly prelude: PreludeSteps | undefined;
  /** The locks that `prelude` takes on the tables whose sequences the statement uses. */
  readonly numbered: readonly InsertLock[];
  /**
   * Receives the start time of the transaction, for which the main node is asked in the same write as the messages.
   * The messages for the other nodes contain it.
   */
  readonly along: Question["answer"] | undefined;
  /** The messages for this node, up to one that is answered with ReadyForQuery. */
  message(replica: Replica): Uint8Array;
  /** Changes a ParameterDescription for the client. */
  readonly parameters: ((frame: Uint8Array) => Uint8Array) | undefined;
  /** What this node needs before the messages. */
  before(replica: Replica): MissingStatements | undefined;
  /** The messages will be sent to this node. `exchange` will have the answer. */
  note(replica: Replica, exchange: Exchange): void;
  /** The statements that the messages of a batch execute. */
  readonly statements?: readonly Executed[];
  /** The client's BEGIN, savepoints and SETs in front of the messages, which no node has been sent yet. */
  readonly opening?: Opening;
};

/** `at` is the index of the Execute message in its batch. */
type Executed = Pick<NodeRequest, "facts" | "sql"> & { readonly at: number };

export type Opening = {
  readonly begin: NodeRequest;
  /** The number of its messages. */
  readonly count: number;
  /** The BEGIN with the messages behind it. */
  readonly whole: NodeRequest;
  /** In snapshot isolation: the number of these messages after which a node has its snapshot; 0 when none takes it. */
  readonly snapshotAfter: number;
};

export type MissingStatements = {
  /** The messages that prepare the missing statements, without a Sync. */
  readonly messages: Uint8Array[];
  /** These are called when the messages have failed, so that the statements are still missing. */
  readonly undo: Undo[];
};

export type Undo = (failed: Exchange) => void;

/** `done`, or the error of pgpool's own statement; undefined when the main node was lost. */
export type Prelude = "done" | Uint8Array | undefined;

export type Outcome = {
  readonly failed: boolean;
  /** The number of messages that were answered before an error. */
  readonly completed: number;
  /** The last CommandComplete or similar message, if the client has not received it yet. */
  readonly untold: Uint8Array | undefined;
  /** The client has received ReadyForQuery too. */
  readonly readyTold: boolean;
  /** The only node that has run the messages was lost when the client had received so many CommandComplete messages. */
  readonly lostAfter?: number;
};

/** Runs the preparation on the main node and the others. */
export type PreludeSteps = (main: Replica, others: readonly Replica[]) => Script<Prelude>;

/** The columns of a row. */
export type Values = readonly (string | null)[];

/** Expressions that the main node evaluates, and the function that receives the values. */
export type Question = {
  readonly asked: readonly string[];
  answer(values: Values): void;
};

/** The answer of a node to pgpool's own statement. */
export type OwnAnswer = {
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
  /** Whether the client has not read what it was sent, so that its socket takes no more. */
  readonly isClientFull: boolean;
  toClient(bytes: Uint8Array): void;
  /** The session's turn has come. */
  wake(): void;
}

/** A node and its exchange. */
export type Asked = { readonly replica: Replica; readonly exchange: Exchange };

/** Sends each node a Sync within the client's transaction, where that ends nothing. */
export function* syncAll(replicas: readonly Replica[]): Script {
  for (const replica of replicas) replica.ask(new Exchange("nothing"), syncMessage);
  yield "answers";
}

/** The session has ended: this script is never resumed. */
export function* over(): Script<never> {
  for (;;) yield "answers";
}
