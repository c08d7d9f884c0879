/** What a `RequestRelay` asks and tells the rest of the session. */
import type { Stage } from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import type { Boundary } from "./boundary.ts";
import type { KnownRequest } from "./known_requests.ts";
import type { RelayedRoute, RepetitionCounter } from "./relayed_routes.ts";
import type { RelayedTransaction } from "./relayed_transaction.ts";

export interface RelayHost {
  // ---------------------------------------------------------------- before a request is sent

  /** Decides on a read outside of a transaction. Returns undefined when the session must read the request itself. */
  routeRead(known: KnownRequest, request: Uint8Array): RelayedRoute | undefined;
  /** Whether the session would still send the requests of this route there. `known` is the next one. */
  mayTake(known: KnownRequest, route: RelayedRoute): boolean;
  /** Whether the name in this Bind still stands for the same statement. */
  isNamed(known: KnownRequest): boolean;
  /** Whether the session has a connection to the node. Otherwise it waits for one from now on. */
  hold(route: RelayedRoute): boolean;
  /** Whether the connection that the session has now has the shared statement, with the same columns. */
  hasShared(known: KnownRequest, link: NodeLink): boolean;
  /** Whether the BEGIN of this route need not go to a server yet. */
  mayBeginLate(route: RelayedRoute): boolean;
  /** pgpool answers this BEGIN. `isFollowed`: its first statement is sent at once. */
  noteLateBegin(begin: Boundary, isFollowed: boolean): void;
  /** The last request of the route is about to be sent. Returns what counts the next ones, unless each must be told here. */
  note(
    route: RelayedRoute,
    request: Uint8Array,
    transaction: RelayedTransaction | undefined,
  ): RepetitionCounter | undefined;
  /** The last request of the route is about to be sent, and may leave something on a shared connection. It is otherwise only counted. */
  noteShared(route: RelayedRoute, request: Uint8Array): void;
  /** The node or the client accepts bytes more slowly than they come. */
  slowDown(who: "node" | "client"): void;

  // ---------------------------------------------------------------- catching up

  /** The transaction has come to this stage, in which some of its nodes may lack the BEGIN. */
  noteUnbegun(transaction: RelayedTransaction, stage: Stage): void;
  /** Such a request has succeeded in the open transaction, on the nodes of this route. */
  ran(known: KnownRequest, route: RelayedRoute): void;
  /** This request was the last to replace the unnamed statement. `isOver`: its transaction has ended. */
  replaceUnnamed(known: KnownRequest, route: RelayedRoute, isOver: boolean): void;
  /** The last request of the route was sent to its nodes last, and was only counted. */
  noteLast(route: RelayedRoute): void;
  /** This request waits for a connection, and is to be read again when there is one. */
  stall(request: Uint8Array): void;
  /** The last request of the route was sent, and its answer is due. */
  expect(route: RelayedRoute): void;
  /** The same for a request behind the last BEGIN of the route `begin`. */
  expectBehind(begin: RelayedRoute, route: RelayedRoute): void;
  /** A node has sent a part of these answers. */
  receive(link: NodeLink, answer: Uint8Array): void;
}
