/** A request that is sent as a whole, and who sends it. */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import type { RouteReason } from "../../../routing/routes.ts";
import type { Stage } from "../../../routing/stage.ts";
import type { SessionContext } from "../../handler/ports.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import type { RouteGrounds } from "../../routing/remembered_routes.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import type { Prepared } from "../../statements/statements.ts";
import type { KnownRequest, Unit } from "./known_requests.ts";

/** A request with one plain statement. */
export type PlainRequest = {
  readonly sql: string;
  readonly facts: StatementFacts;
  /** One node, or two for a BEGIN or the end of its transaction. The client gets the answer of `link`. */
  readonly links: readonly NodeLink[];
  readonly link: NodeLink;
  readonly why: RouteReason;
  /** Undefined for a Query. */
  readonly unit: Unit | undefined;
  readonly stage: Stage;
  /** The stage after it; undefined when only its answer shows that. */
  readonly next: Stage | undefined;
  /** In a transaction: what the remembered routes depended on when this request was decided. */
  readonly grounds: RouteGrounds | undefined;
};

/** Sends the requests that are not relayed (`PlainRequests`). */
export interface RequestSender {
  readonly session: SessionContext;
  readonly names: ClientNames;
  /** Whether a request with such a statement may be sent as a whole now, if routing chooses the same node. */
  mayRepeat(facts: StatementFacts, stage: Stage): boolean;
  /** Whether the client's name still stands for this statement. `isDescribed`: a Describe follows its Bind. */
  isNamed(statement: Prepared, isDescribed: boolean): boolean;
  /** The client's unnamed statement for this Parse message. `generation` is that of the catalogs when it was sent. */
  statementOf(known: KnownRequest, parse: Uint8Array, generation: number): Prepared;
  /** The answer to this request is due from one node. */
  expect(request: PlainRequest): void;
  /** The request in these bytes, if its statement was the last to run and is plain. `stage` is the one in front of it. */
  lastRun(bytes: Uint8Array, stage: Stage): PlainRequest | undefined;
}
