/** Types for requests that are sent as a whole. */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { RouteReason } from "../../../routing/routes.ts";
import type { Stage } from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { RouteDependencies } from "../../router/route_cache.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { FastPathRequest, StatementBatch } from "./fast_path_cache.ts";

/** A request with one stateless statement. */
export type StatelessRequest = {
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  readonly link: NodeLink;
  readonly reason: RouteReason;
  /** Undefined for a Query. */
  readonly batch: StatementBatch | undefined;
  readonly stage: Stage;
  /** The next stage; undefined if it depends on the response. */
  readonly next: Stage | undefined;
  /** In a transaction: the route cache dependencies at routing time. */
  readonly dependencies: RouteDependencies | undefined;
};

/** Sends the requests that miss the fast path (`StatelessRequests`). */
export interface RequestSender {
  /** Whether a request with such a statement may be sent as a whole now, if routing chooses the same node. */
  mayRepeat(analysis: StatementAnalysis, stage: Stage): boolean;
  /** Whether the client's name still stands for this statement. `isDescribed`: a Describe follows its Bind. */
  isNameCurrent(statement: Prepared, isDescribed: boolean): boolean;
  /** The client's unnamed statement for this Parse message. `generation` is that of the catalogs when it was sent. */
  statementOf(cached: FastPathRequest, parse: Uint8Array, generation: number): Prepared;
  /** Queues the pending response from a single node. */
  expect(request: StatelessRequest): void;
  /**
   * The request in these bytes, if its statement is stateless and ran last. `stage` is the stage
   * before it.
   */
  lastRun(bytes: Uint8Array, stage: Stage): StatelessRequest | undefined;
}
