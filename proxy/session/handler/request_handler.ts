/**
 * What a session does with its client's messages. There are two ways. `ForwardedRequests` sends each message
 * to its nodes as soon as it was read, and passes the answers on as they come. `ReplicatedRequests` is for
 * native replication and snapshot isolation: it gathers messages, and sends them to one node after the other.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { Leaves, StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { Holdings } from "../../../core/sql/analysis/holdings.ts";
import type { CacheWorld } from "../cache/session_cache.ts";
import type { RequestRelay } from "../forwarding/fast_path/request_relay.ts";
import type { NodeSettings } from "../forwarding/node_settings.ts";
import type { ByteSink, NodeLink } from "../protocol/due_response.ts";
import type { NodeWait } from "../replication/node_wait.ts";
import type { SessionRouter } from "../routing/router.ts";
import type { ClientStream, MessageReader } from "./client_stream.ts";
import type { TimedNodes } from "./idle_timeouts.ts";
import type { Observer, ReplicationPorts, SessionEnd, SessionPorts } from "./ports.ts";

export type SessionOptions = {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly nodes: readonly { readonly id: NodeId; readonly sink: ByteSink }[];
  /** The node that takes writes, or the main node. */
  readonly primary: NodeId;
  /** All bytes are passed to the primary unread, for a replication connection (CopyBoth). */
  readonly transparent?: boolean;
  readonly cache?: CacheWorld | undefined;
  /** For native replication and snapshot isolation. */
  readonly replication?: ReplicationPorts | undefined;
  /** The ParameterStatus messages by name that the client received at its log-in. */
  readonly parameters?: ReadonlyMap<string, Uint8Array> | undefined;
  /** In bytes. Tests set another value than the default. */
  readonly wholeSizeMax?: number | undefined;
};

/** The session as its handler uses it. */
export interface HandledSession {
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: ClientStream;
  /** Passes known requests on. The handler sets it when it sends a plain one, and unsets it at any other message. */
  relayed: RequestRelay | undefined;
  readonly ended: boolean;
  /** What the session has left on its servers. */
  readonly left: Leaves;
  /** The kinds of settings that a SET has made, and that may still have an effect. */
  readonly settingsHeld: Holdings;
  /** A statement of the client has succeeded. */
  noteLeft(facts: StatementFacts): void;
  /** A query of the client has succeeded, and no rollback can undo it. */
  noteCommitted(facts: StatementFacts): void;
  /** Everything was answered: the waiting message is read again, or the session ends. */
  answered(): void;
  nodeLost(link: NodeLink, message: string): void;
  /** The client has broken the protocol. It gets an error, and the session ends. */
  violation(message: string): true;
  /** Ends the session, with an error for the client if it can still be sent. */
  end(end: SessionEnd, error?: Uint8Array): void;
  /** Ends the session as soon as everything was answered. */
  endLater(end: SessionEnd): void;
  /** Ends the session at once, whatever it is doing. */
  finish(end: SessionEnd): void;
  /** The servers wait for data of COPY and would not answer, so their connections are closed. */
  leftInCopy(): true;
}

export interface RequestHandler extends MessageReader, TimedNodes {
  /** By node id. */
  readonly links: readonly (NodeLink | undefined)[];
  readonly primaryLink: NodeLink;
  /** Whether the client still waits for an answer to something that was sent. */
  readonly busy: boolean;
  /** Is told of all messages of the nodes while it is set. */
  observer: Observer | undefined;
  /** Only native replication and snapshot isolation have it. */
  readonly wait?: NodeWait;
  /** Only the other modes have it. */
  readonly segment?: { readonly isOpen: boolean; readonly hasExecuted: boolean };
  /** Only they have this too, after a SET on connections that are not shared. */
  readonly settings?: Pick<NodeSettings, "statements" | "areOn"> | undefined;

  // ---------------------------------------------------------------- the client's messages

  // Each method handles the message at [at, end), and returns false when the message must wait. `isWhole` is
  // false while the end of the message has not arrived.
  query(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean;
  functionCall(bytes: Uint8Array, at: number, end: number): boolean;
  parse(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean;
  bind(bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean;
  describe(bytes: Uint8Array, at: number, end: number): boolean;
  execute(bytes: Uint8Array, at: number, end: number): boolean;
  close(bytes: Uint8Array, at: number, end: number): boolean;
  flushMessage(bytes: Uint8Array, at: number, end: number): boolean;
  sync(bytes: Uint8Array, at: number, end: number): boolean;
  copyData(bytes: Uint8Array, at: number, end: number): void;
  /** CopyDone or CopyFail. */
  copyEnd(bytes: Uint8Array, at: number, end: number): void;
  /** Another message came during COPY. If COPY reads it, COPY fails; otherwise it is an ordinary one. */
  misplaced(type: number, at: number, end: number): boolean;
  terminate(): boolean;

  // ---------------------------------------------------------------- the session

  /** The client's socket has sent all waiting bytes. */
  clientDrained(): void;
  aside(frame: Uint8Array): void;
  /**
   * Answers a message that waits for a node, and was sent to none, with this error. Returns false when no
   * message does.
   */
  refuseWaiting?(type: number, error: Uint8Array): boolean;
  /**
   * The session must end, with an error for the client if it can still be sent. Returns false when the nodes
   * must first finish something. `Session.answered` follows then.
   */
  leave(error: Uint8Array | undefined): boolean;
  /** The session is over. */
  finished(): void;
  /** The client has sent a cancel request. `sending` resolves when the busy nodes have received it, if there are any. */
  noteCancel?(sending: Promise<unknown> | undefined): void;
  /** A second has passed. */
  tick?(): void;
  /** Tells `ports.notes` the texts of the last statements, if they were only counted. */
  noteLastStatements?(): void;
  /** The client has long been idle, so the memory for its known requests is freed. */
  forgetRequests?(): void;

  // ---------------------------------------------------------------- the nodes

  fromNode(link: NodeLink, chunk: Uint8Array): void;
  nodeLost(link: NodeLink, message: string): void;
  retire(link: NodeLink, atLeisure: boolean): void;
  verdict(link: NodeLink, isAlive: boolean): void;
  nodesChanged(): void;
  adopt(id: NodeId, sink: ByteSink): NodeLink;
  /** These two are called when connections are shared. */
  released?(link: NodeLink): boolean;
  queried?(link: NodeLink): void;
}
