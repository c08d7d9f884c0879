/**
 * The session's part of stall protection: a statement that pgpool cancels while it waits for a lock
 * is sent again later, and the client sees neither.
 */

import { isRepeatable } from "../../../../catalog/repeatable_statements.ts";
import { looksStateless } from "../../../../protocol/effects.ts";
import type { NodeLink } from "../../../../protocol/pending_response.ts";
import { isCancelRequest } from "../../../../protocol/server_frames.ts";
import { isReplayable } from "../../../../routing/local_settings.ts";
import type { InternalWait } from "../../queue/internal_wait.ts";
import { analysisOfPending } from "../../queue/pending_statements.ts";
import type { SessionCore } from "../../queue/session_core.ts";
import type { ReadRetryContext } from "./read_retry.ts";
import { retryAfterError, undoableRequests } from "./read_retry.ts";

type EvictionContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "resume" | "ended" | "stateLevel"
> &
  ReadRetryContext & {
    readonly internalWait: InternalWait;
  };

export class Eviction {
  readonly #session: EvictionContext;
  /** The node on which a cancellation is pgpool's, and not the client's. */
  #link: NodeLink | undefined;
  /** Whether the cancel request may still arrive. */
  #isInFlight = false;
  /** Whether the request waits until its connection is released. */
  #isEvicted = false;

  constructor(session: EvictionContext) {
    this.#session = session;
  }

  /** See `RequestHandler.isEvictable`. */
  static isPossible(session: EvictionContext): boolean | undefined {
    const { ports, responses, router, stateLevel } = session;
    const link = responses.nextToRespond;
    if (link === undefined || link.connection !== "open" || stateLevel === "state") return false;
    if (ports.leases === undefined || responses.requestsOf(link) > 1) return false;
    if (undoableRequests(session, link) === undefined) return false;
    const pending = [...link.queue];
    if (pending.some(({ kind }) => kind === "FunctionCall")) return false;
    const statements = pending.flatMap((each) => analysisOfPending(each) ?? []);
    if (!statements.every((each) => isReplayable(each, router.transaction) || looksStateless(each)))
      return false;
    const source = router.catalog.model.sourceOn(link.id);
    const { model } = source;
    if (source.wasRefused || source.unreadable !== undefined) return false;
    if (model === undefined || source.confirmedChanges() !== "none") return undefined;
    return statements.every((each) => isRepeatable(model, each));
  }

  /** Whether the client's next message must wait. */
  get blocksClient(): boolean {
    return this.#isInFlight || this.#isEvicted;
  }

  /** Whether an error of this node may be the result. */
  expectsErrorOn(link: NodeLink): boolean {
    return this.#link === link;
  }

  /** `done` resolves to true if the statement was canceled. */
  begin(done: Promise<unknown>): void {
    this.#link = this.#session.responses.nextToRespond;
    this.#isInFlight = true;
    const onDone = (isCanceled: unknown) =>
      this.#session.ports.soon(() => {
        this.#isInFlight = false;
        if (isCanceled === false) this.#link = undefined;
        if (this.#session.responses.empty) this.#resume();
      });
    done.then(onDone, () => onDone(undefined));
  }

  /** Returns whether the request will be sent again. */
  onError(link: NodeLink, error: Uint8Array): boolean {
    if (link !== this.#link || !isCancelRequest(error)) return false;
    this.#link = undefined;
    this.#isEvicted = retryAfterError(this.#session, link);
    if (this.#isEvicted) this.#session.internalWait.begin();
    return this.#isEvicted;
  }

  /** The client's own cancel request must fail its statement. */
  onClientCancel(): void {
    const { internalWait, responses, stream } = this.#session;
    this.#link = undefined;
    // Until the lock check ends, the statement is neither on a server nor in the pool's queue.
    if (this.blocksClient && responses.empty && stream.waitingType !== undefined)
      internalWait.begin();
  }

  onDrained(): void {
    this.#link = undefined;
    // The lease is still forwarding the response.
    if (this.#isEvicted) this.#session.ports.soon(() => this.#resume());
  }

  #resume(): void {
    const session = this.#session;
    if (this.#isInFlight || session.ended || !session.responses.empty) return;
    // A waiting message would otherwise keep the connection.
    if (this.#isEvicted) session.ports.leases?.inspectNow();
    this.#isEvicted = false;
    session.resume();
  }
}
