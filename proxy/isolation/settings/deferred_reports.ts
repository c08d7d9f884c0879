/**
 * A server sends ParameterStatus only before ReadyForQuery, and only for net changes. After a
 * `PipelinedSetup` it mixes pgpool's changes with the client's, and omits a parameter that the
 * client set to the previous client's value. This class computes what the client would receive on a
 * dedicated connection.
 */
import { areEqual } from "../../../core/wire/compare.ts";
import { type Backend, changedParameters } from "../../server/backend.ts";
import { matchesParameters, type ReportedParameters } from "../../server/reported_parameters.ts";

type Reporting = Pick<Backend, "parameters" | "recordParameter">;

export class DeferredReports {
  readonly #backend: Reporting;
  /** What the server would report without the client's request. */
  readonly #expected: ReportedParameters;
  readonly #received: Uint8Array[] = [];
  readonly #onUnexpected: () => void;

  constructor(backend: Reporting, expected: ReportedParameters, onUnexpected: () => void) {
    this.#onUnexpected = onUnexpected;
    this.#backend = backend;
    this.#expected = expected;
  }

  /** Records a ParameterStatus. */
  record(frame: Uint8Array): void {
    this.#backend.recordParameter(frame);
    this.#received.push(frame.slice());
  }

  /**
   * The messages for the client, in server order. Call after ReadyForQuery. Restores the expected
   * parameters, because the session compares each message with the previous value.
   */
  takeUnexpected(): readonly Uint8Array[] {
    const { parameters } = this.#backend;
    if (matchesParameters(this.#expected, parameters)) return [];
    const positionOf = (frame: Uint8Array) =>
      this.#received.findIndex((each) => areEqual(each, frame));
    const { frames } = this.#expected;
    const unexpected = changedParameters(frames, parameters);
    for (const frame of changedParameters(parameters, frames)) this.#backend.recordParameter(frame);
    this.#onUnexpected();
    return unexpected.toSorted((a, b) => positionOf(a) - positionOf(b));
  }
}
