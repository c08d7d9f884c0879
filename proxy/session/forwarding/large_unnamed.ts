/**
 * Charges a session's large unnamed statement to the `UnnamedBudget`. While the budget is exceeded,
 * the client keeps its connection for the grace period. The rest of a burst then waits unread in the
 * pool's queue, so the pool size bounds the excess.
 */

import { FRONTEND } from "../../../core/wire/codes.ts";
import { cstringEnd, LARGE_MESSAGE_SIZE } from "../../protocol/messages.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import { countDiscarded } from "../../transport/garbage.ts";
import type { ClientStream } from "../handler/client_stream.ts";
import { runIsolated } from "../handler/guarded.ts";
import type { RequestHandler } from "../handler/request_handler.ts";
import type { RetainedStatement, UnnamedBudget } from "../handler/unnamed_budget.ts";
import type { Segment } from "./queue/segment.ts";
import type { SessionCore } from "./queue/session_core.ts";

/** Some drivers send Sync between Parse and Bind, so the first Bind is expected. */
const UNBOUND_GRACE_MS = 5000;
/** Enough for the next round trip of a batch. A longer one would slow a burst further. */
const BOUND_GRACE_MS = 500;

type OwningSession = Pick<SessionCore, "ports" | "responses" | "router" | "ended"> & {
  readonly stream: ClientStream;
  readonly segment: Segment;
  readonly handler: Pick<RequestHandler, "inTransaction" | "catchUp" | "clearRequestCache">;
};

export class LargeUnnamed implements RetainedStatement {
  readonly #session: OwningSession;
  readonly #budget: UnnamedBudget;
  #graceMs = UNBOUND_GRACE_MS;
  /** Whether a Parse or Bind has not been reported to the budget yet. */
  #wasUsed = true;
  /** When the client first kept its current connection because of the budget. */
  #keptSince: number | undefined;

  constructor(session: OwningSession, budget: UnnamedBudget) {
    this.#session = session;
    this.#budget = budget;
  }

  onParse(): void {
    this.#graceMs = UNBOUND_GRACE_MS;
    this.#wasUsed = true;
  }

  /** Looks for a Bind of the unnamed statement in the messages at [from, to). */
  onMessages(bytes: Uint8Array, from: number, to: number): void {
    for (let at = from; at < to; at = endOfFrame(bytes, at)) {
      if (bytes[at] !== FRONTEND.Bind || bytes[cstringEnd(bytes, at + 5, to) + 1] !== 0) continue;
      this.#graceMs = BOUND_GRACE_MS;
      this.#wasUsed = true;
    }
  }

  /** Called for an idle connection. On true, the release is retried later. */
  delaysRelease(): boolean {
    const budget = this.#budget;
    if (this.#size === 0) budget.remove(this);
    else if (this.#wasUsed) this.#renew();
    // Trimming may discard this statement too.
    if (budget.trim() || !budget.has(this)) return false;
    // Further use does not extend the delay, or a busy client would starve the queue.
    this.#keptSince ??= budget.now;
    if (budget.now - this.#keptSince >= this.#graceMs) return false;
    budget.wait(this);
    return true;
  }

  onReleased(): void {
    this.#keptSince = undefined;
  }

  retryRelease(): void {
    if (!this.#session.ended) this.#session.ports.leases?.onResponse?.();
  }

  tryDiscard(isExpired: boolean): boolean {
    const session = this.#session;
    const { stream } = session;
    const isReplaced = replacesUnnamed(stream.waiting);
    if (stream.isReading || !(isReplaced || (isExpired && !stream.hasUnhandled))) return false;
    runIsolated(session.ports, () => session.handler.catchUp());
    const size = this.#size;
    if (size === 0) return true;
    if (!session.responses.empty || session.segment.isOpen || session.handler.inTransaction)
      return false;
    // The fast path releases connections without `delaysRelease`.
    if (this.#wasUsed && !isReplaced) {
      this.#renew();
      return false;
    }
    session.handler.clearRequestCache();
    session.router.statements.delete("");
    countDiscarded(2 * size); // the message and the text
    return true;
  }

  #renew(): void {
    this.#wasUsed = false;
    this.#budget.retain(this, this.#size, this.#graceMs);
  }

  end(): void {
    this.#budget.remove(this);
  }

  /** 0 if the statement is gone, or a small one has replaced it. */
  get #size(): number {
    const size = this.#session.router.statements.parsed("")?.message.length ?? 0;
    return size > LARGE_MESSAGE_SIZE ? size : 0;
  }
}

const replacesUnnamed = (message: Uint8Array | undefined): boolean =>
  message?.[0] === FRONTEND.Query || (message?.[0] === FRONTEND.Parse && message[5] === 0);
