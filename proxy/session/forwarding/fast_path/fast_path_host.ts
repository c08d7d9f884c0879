import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementCounter } from "../../handler/ports.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";
import type { CachedBegin } from "./cached_begin.ts";
import type { FastPathRequest } from "./fast_path_cache.ts";
import type { FastPathRoute } from "./fast_path_routes.ts";
import type { FastPathTransaction } from "./fast_path_transaction.ts";

export interface FastPathHost {
  /** See `StatementAdmission.check`. The general path sends the error of a rejected request. */
  admits(cached: FastPathRequest, bytes: Uint8Array, index: number): boolean;
  /** The admitted requests in `bytes` were sent or queued. */
  onConsumed(bytes: Uint8Array): void;
  // ---------------------------------------------------------------- before a request is sent

  /** Routes a read outside a transaction. Returns undefined to fall back to the general path. */
  routeRead(cached: FastPathRequest, request: Uint8Array): FastPathRoute | undefined;
  /** The route to the primary for a read that the WAL fence keeps from `route`, if that is certain. */
  divertRead(
    cached: FastPathRequest,
    route: FastPathRoute,
    why: "stale" | "faster",
  ): FastPathRoute | undefined;
  /** Whether the session would still choose this route for `cached`. */
  isRouteValid(cached: FastPathRequest, route: FastPathRoute): boolean;
  /** Whether the name in this Bind still stands for the same statement. */
  isNameCurrent(cached: FastPathRequest): boolean;
  /** Acquires a connection to the node. Returns false if the session must wait for one. */
  acquire(route: FastPathRoute): boolean;
  /** Whether the current connection has the shared statement, with the same columns. */
  hasShared(cached: FastPathRequest, link: NodeLink): boolean;
  /** Offers the request to `auto_prepare`. `start` is given if a BEGIN was just sent. */
  autoPrepare(route: FastPathRoute, request: Uint8Array, start: RequestStart | undefined): void;
  mayDeferBegin(cached: FastPathRequest): boolean;
  /** Records a deferred BEGIN. `isFollowed`: its first statement is sent immediately. */
  onDeferredBegin(begin: CachedBegin, isFollowed: boolean): void;
  /**
   * Records the route's last request before it is sent. Returns a counter for later requests, or
   * undefined if each must be recorded.
   */
  record(
    route: FastPathRoute,
    request: Uint8Array,
    transaction: FastPathTransaction | undefined,
  ): StatementCounter | undefined;
  /**
   * Called before sending a request that is only counted but may leave state on a pooled
   * connection.
   */
  recordOnLease(route: FastPathRoute, request: Uint8Array): void;
  /** The node or client is reading too slowly. */
  applyBackpressure(who: "node" | "client"): void;

  // ---------------------------------------------------------------- catching up

  /** A BEGIN was sent as the unnamed statement, which the client's own may have replaced since. */
  evictUnnamed(): void;
  /** Such a request has succeeded in the open transaction. */
  recordRun(cached: FastPathRequest, route: FastPathRoute, transaction: FastPathTransaction): void;
  /**
   * This request was the last to replace the unnamed statement. `hasEnded`: its transaction is
   * over.
   */
  replaceUnnamed(cached: FastPathRequest, route: FastPathRoute, hasEnded: boolean): void;
  /** Records the route's last request, so far only counted, as its node's last statement. */
  recordLast(route: FastPathRoute): void;
  /** The last request waits for a connection or a response. */
  onPending(analysis: FastPathRequest["analysis"]): void;
  /** Requeues a request that is waiting for a connection. */
  requeue(request: Uint8Array): void;
  /** Queues the pending response for the route's last request. */
  expect(route: FastPathRoute): void;
  /** Like `expect`, for a request pipelined after the BEGIN of `begin`. */
  expectAfterBegin(begin: FastPathRoute, route: FastPathRoute): void;
}
