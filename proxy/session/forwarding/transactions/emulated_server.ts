/** Generates synthetic responses in place of a server. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import {
  bindComplete,
  closeComplete,
  emptyDescription,
  noData,
  parseComplete,
} from "../../protocol/messages.ts";
import type { ByteSink, NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import { Prepared } from "../../statements/statements.ts";

const begun = commandComplete("BEGIN");
const started = commandComplete("START TRANSACTION");
export const committed = commandComplete("COMMIT");

/** Whether the text is a BEGIN and nothing else. */
export const isStandaloneBegin = (analysis: StatementAnalysis | undefined): boolean =>
  analysis !== undefined && beginsTransaction(analysis) && !analysis.multiStatement;

/** The CommandComplete of BEGIN or START TRANSACTION. */
export function beginComplete({ statement }: StatementAnalysis): Uint8Array {
  const control = statement.kind === "transaction" ? statement.control : undefined;
  return control?.kind === "begin" && control.isStart ? started : begun;
}

/** The success response to a Parse, Bind, Describe or Close. Describe reports no columns. */
export function ackOf({ kind, subject }: PendingResponse): Uint8Array {
  if (kind === "Describe") return subject instanceof Prepared ? emptyDescription : noData;
  if (kind === "Close") return closeComplete;
  return kind === "Parse" ? parseComplete : bindComplete;
}

/**
 * Determines whether a response can be emulated: the statement's analysis, "nothing" for Sync and
 * Close, or undefined if a real server is required.
 */
export type ServerNeed = StatementAnalysis | "nothing" | undefined;

/** Only a server can validate a BEGIN or COMMIT with parameters or non-ASCII characters. */
export function needOf(analysis: StatementAnalysis, sql: string, parameterCount = 0): ServerNeed {
  if (analysis.statement.kind !== "transaction") return analysis;
  return parameterCount === 0 && !/\P{ASCII}/u.test(sql) ? analysis : undefined;
}

export interface EmulationOptions {
  readonly link: NodeLink;
  /** Handles bytes as if they came from the server. */
  readonly deliver: (bytes: Uint8Array) => void;
  /** Runs a task when the session has finished its current work. */
  readonly soon: (task: () => void) => void;
}

export abstract class EmulatedServer implements ByteSink {
  protected readonly link: NodeLink;
  readonly #deliver: (bytes: Uint8Array) => void;
  readonly #soon: (task: () => void) => void;
  #paused = false;
  #scheduled = false;

  constructor({ link, deliver, soon }: EmulationOptions) {
    this.link = link;
    this.#deliver = deliver;
    this.#soon = soon;
  }

  /** Returns undefined to delay the response until the next `schedule`. */
  protected abstract responseTo(pending: PendingResponse): Uint8Array | undefined;

  send(_bytes: Uint8Array): boolean {
    this.schedule();
    return true;
  }

  pause(): void {
    this.#paused = true;
  }

  resume(): void {
    this.#paused = false;
    this.schedule();
  }

  /** Responds asynchronously, like a server, and never while the session is still sending. */
  schedule(): void {
    if (this.#scheduled) return;
    this.#scheduled = true;
    this.#soon(() => {
      this.#scheduled = false;
      this.respondAll(this.#deliver);
    });
  }

  /** Delivers all responses that are ready. */
  respondAll(deliver: (bytes: Uint8Array) => void): void {
    const { link } = this;
    const { queue } = link;
    while (!this.#paused && link.buffered === undefined && link.sink === this) {
      const pending = queue.peek();
      const response = pending && this.responseTo(pending);
      if (response === undefined) return;
      const before = queue.size;
      deliver(response);
      if (queue.size === before && queue.peek() === pending) return; // the session has ended
    }
  }
}
