/** What a pending response refers to. `ResponseEffects` acts on it when the response arrives. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import type {
  FORCED_ABORT,
  PendingResponse,
  ResponseKind,
} from "../../../protocol/pending_response.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { Closing } from "../../statements/client_names.ts";
import type { Description } from "../../statements/columns.ts";
import type { Portal, Prepared, UNKNOWN } from "../../statements/statements.ts";

/** Subjects that are valid for one kind of message. */
interface SubjectByKind {
  Query: StatementAnalysis | typeof MOVE | typeof SETTINGS;
  FunctionCall: never;
  Parse: Prepared | ClientNameParse | typeof FORCED_ABORT;
  Bind: Portal;
  Describe: Prepared | Portal | DescribedParse;
  Execute: Prepared | typeof UNKNOWN;
  Close: Closing;
  Sync: typeof AWAITED | typeof FORCED_ABORT | typeof MOVE;
}

/** Subjects shared by a sequence of internal messages. */
export type SequenceSubject = QueryMarker | typeof REPLAY | ParameterRestore | typeof BEFORE_QUERY;

export type Subject<K extends ResponseKind = ResponseKind> =
  SubjectByKind[K] | SequenceSubject | undefined;

/** The cast is safe because only `PendingQueue.expect` sets a subject. */
export const subjectOf = (pending: PendingResponse): Subject => pending.subject as Subject;

/** Marks the internal messages, or the last of them, that a Query waits for in an open segment. */
export const BEFORE_QUERY = "before_query";

/**
 * Marks the last response that a simple query waits for. An earlier error becomes the query's
 * response.
 */
export const AWAITED = "awaited";

/** Marks responses to an internal query. */
export type QueryMarker = {
  readonly kind: "internal_query";
  readonly protocol?: Protocol;
  failed(): void;
  onResult(): void;
};

export const isQueryMarker = (subject: unknown): subject is QueryMarker =>
  typeof subject === "object" &&
  subject !== null &&
  "kind" in subject &&
  subject.kind === "internal_query";

/** Marks the messages that open a transaction block on a server. */
export const REPLAY = "replay";

/** Marks the responses with which a server gives up a block that continues elsewhere. */
export const MOVE = "move";

/** Marks the queries that give a connection the session's settings. */
export const SETTINGS = "settings";

/** Marks the response to an internal Describe after a client's Parse. */
export class DescribedParse {
  readonly statement: Prepared;
  description: Description | undefined;

  constructor(statement: Prepared) {
    this.statement = statement;
  }
}

/** Marks an internal Parse under the client's statement name, which SQL can refer to. */
export class ClientNameParse {
  /** `hasFailed`: the Parse failed or was skipped after an error. */
  readonly onComplete: (hasFailed: boolean) => void;

  constructor(onComplete: ClientNameParse["onComplete"]) {
    this.onComplete = onComplete;
  }
}

/** Marks the responses to the internal SETs. */
export class ParameterRestore {
  readonly #reports: ReadonlyMap<string, Uint8Array>;
  readonly #reported = new Set<string>();

  constructor(reports: ReadonlyMap<string, Uint8Array>) {
    this.#reports = reports;
  }

  /**
   * The replacement for this ParameterStatus. `before` is the server's previous one for this name.
   */
  reportFor(name: string, frame: Uint8Array, before = frame): Uint8Array | undefined {
    const report = this.#reports.get(name);
    if (report === undefined) return frame.slice();
    if (this.#reported.has(name)) return undefined;
    this.#reported.add(name);
    return areEqual(report, before) ? undefined : report;
  }
}
