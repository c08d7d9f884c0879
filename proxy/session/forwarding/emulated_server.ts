/** Generates synthetic responses in place of a server. */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { commandComplete } from "../../../core/wire/backend.ts";
import type { ByteSink, DueResponse, NodeLink } from "../protocol/due_response.ts";
import {
  bareStatement,
  bindComplete,
  closeComplete,
  noData,
  parseComplete,
} from "../protocol/messages.ts";
import { Prepared } from "../statements/statements.ts";

const begun = commandComplete("BEGIN");
const started = commandComplete("START TRANSACTION");

/** The CommandComplete of BEGIN or START TRANSACTION. */
export function completionOfBegin({ statement }: StatementFacts): Uint8Array {
  const control = statement.kind === "transaction" ? statement.control : undefined;
  return control?.kind === "begin" && control.isStart ? started : begun;
}

/** The success response to a Parse, Bind, Describe or Close. Describe reports no columns. */
export function acceptanceOf({ kind, subject }: DueResponse): Uint8Array {
  if (kind === "Describe") return subject instanceof Prepared ? bareStatement : noData;
  if (kind === "Close") return closeComplete;
  return kind === "Parse" ? parseComplete : bindComplete;
}

/**
 * Determines whether a response can be emulated: the statement's analysis, "nothing" for Sync and
 * Close, or undefined if a real server is required.
 */
export type Need = StatementFacts | "nothing" | undefined;

/** Only a server can validate a BEGIN or COMMIT with parameters or non-ASCII characters. */
export function needOf(facts: StatementFacts, sql: string, parameterCount = 0): Need {
  if (facts.statement.kind !== "transaction") return facts;
  return parameterCount === 0 && !/\P{ASCII}/u.test(sql) ? facts : undefined;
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
  protected abstract answerTo(due: DueResponse): Uint8Array | undefined;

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
      this.answerAll(this.#deliver);
    });
  }

  /** Delivers all responses that are ready. */
  answerAll(deliver: (bytes: Uint8Array) => void): void {
    const { link } = this;
    const { queue } = link;
    while (!this.#paused && link.held === undefined && link.sink === this) {
      const due = queue.peek();
      const answer = due && this.answerTo(due);
      if (answer === undefined) return;
      const before = queue.size;
      deliver(answer);
      if (queue.size === before && queue.peek() === due) return; // the session has ended
    }
  }
}
