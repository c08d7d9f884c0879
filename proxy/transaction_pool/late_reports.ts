/**
 * A server reports changed parameters only in front of a ReadyForQuery, and only those that differ from its last report.
 * Behind `LeadingStatements` it therefore reports pgpool's changes together with the client's. It says nothing of a parameter to
 * which the client has given the last client's value. This class finds what the client would have been told alone.
 */
import { areEqual } from "../../core/wire/compare.ts";
import { type Backend, changedParameters } from "../backend/backend.ts";
import { isReported, type Reported } from "./reported.ts";

type Reporting = Pick<Backend, "parameters" | "rememberParameter">;

export class LateReports {
  readonly #backend: Reporting;
  /** What the server would report without the client's request. */
  readonly #expected: Reported;
  readonly #received: Uint8Array[] = [];
  readonly #onUnexpected: () => void;

  constructor(backend: Reporting, expected: Reported, onUnexpected: () => void) {
    this.#onUnexpected = onUnexpected;
    this.#backend = backend;
    this.#expected = expected;
  }

  /** The server has sent this ParameterStatus. */
  note(frame: Uint8Array): void {
    this.#backend.rememberParameter(frame);
    this.#received.push(frame.slice());
  }

  /**
   * The messages for the client, in the server's order. The ReadyForQuery must have come. The connection has the expected
   * parameters until the session has read these messages, as that compares each with the value before.
   */
  takeUnexpected(): readonly Uint8Array[] {
    const { parameters } = this.#backend;
    if (isReported(this.#expected, parameters)) return [];
    const placeOf = (frame: Uint8Array) =>
      this.#received.findIndex((each) => areEqual(each, frame));
    const { frames } = this.#expected;
    const unexpected = changedParameters(frames, parameters);
    for (const frame of changedParameters(parameters, frames))
      this.#backend.rememberParameter(frame);
    this.#onUnexpected();
    return unexpected.toSorted((a, b) => placeOf(a) - placeOf(b));
  }
}
