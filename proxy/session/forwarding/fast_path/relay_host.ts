/** The interface from `FastPath` to the rest of the session. */
import type { Stage } from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import type { Boundary } from "./boundary.ts";
import type { KnownRequest } from "./known_requests.ts";
import type { RelayedRoute, RepetitionCounter } from "./relayed_routes.ts";
import type { RelayedTransaction } from "./relayed_transaction.ts";

export interface RelayHost {
  // ---------------------------------------------------------------- before a request is sent

  /** Routes a read outside a transaction. Returns undefined to fall back to the general path. */
  routeRead(known: KnownRequest, request: Uint8Array): RelayedRoute | undefined;
  /** Whether the session would still choose this route for `cached`. */
  mayTake(known: KnownRequest, route: RelayedRoute): boolean;
  /** Whether the name in this Bind still stands for the same statement. */
  isNamed(known: KnownRequest): boolean;
  /** Acquires a connection to the node. Returns false if the session must wait for one. */
  hold(route: RelayedRoute): boolean;
  /** Whether the current connection has the shared statement, with the same columns. */
  hasShared(known: KnownRequest, link: NodeLink): boolean;
  mayBeginLate(route: RelayedRoute): boolean;
  /** Records a deferred BEGIN. `isFollowed`: its first statement is sent immediately. */
  noteLateBegin(begin: Boundary, isFollowed: boolean): void;
  /**
   * Records the route's last request before it is sent. Returns a counter for later requests, or
   * undefined if each must be recorded.
   */
  note(
    route: RelayedRoute,
    request: Uint8Array,
    transaction: RelayedTransaction | undefined,
  ): RepetitionCounter | undefined;
  /**
   * Called before sending a request that is only counted but may leave state on a pooled
   * connection.
   */
  noteShared(route: RelayedRoute, request: Uint8Array): void;
  /** The node or client is reading too slowly. */
  slowDown(who: "node" | "client"): void;

  // ---------------------------------------------------------------- catching up

  /** Registers the nodes whose BEGIN is still deferred at this stage. */
  noteUnbegun(transaction: RelayedTransaction, stage: Stage): void;
  /** Such a request has succeeded in the open transaction, on the nodes of this route. */
  ran(known: KnownRequest, route: RelayedRoute): void;
  /**
   * This request was the last to replace the unnamed statement. `hasEnded`: its transaction is
   * over.
   */
  replaceUnnamed(known: KnownRequest, route: RelayedRoute, isOver: boolean): void;
  /** Records the route's last request, so far only counted, as its nodes' last statement. */
  noteLast(route: RelayedRoute): void;
  /** Requeues a request that is waiting for a connection. */
  stall(request: Uint8Array): void;
  /** Queues the pending response for the route's last request. */
  expect(route: RelayedRoute): void;
  /** Like `expect`, for a request pipelined after the BEGIN of `begin`. */
  expectBehind(begin: RelayedRoute, route: RelayedRoute): void;
  /** Delivers the part of those responses already received. */
  receive(link: NodeLink, answer: Uint8Array): void;
}
