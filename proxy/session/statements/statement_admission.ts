/**
 * Submits each of a session's statements to the `StatementPolicies` exactly once. A statement is a
 * Query or a Bind. Its message may be read several times: the fast path declines it, it waits, or
 * it is retried on another node. Messages are consumed in order, so the verdicts form a queue.
 */

import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { executionAt } from "../../protocol/statement_request.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import { endOfMessage, type PrefixAnalyzer, peekAnyStatement } from "./peek_statement.ts";
import type { ClientIdentity, StatementPolicies } from "./statement_policies.ts";

interface Router extends PrefixAnalyzer {
  readonly session: ClientIdentity;
}

export class StatementAdmission {
  readonly policies: StatementPolicies;
  readonly #router: Router;
  /** How many of the next unconsumed statements were already admitted. */
  #admitted = 0;
  /** The error for the statement after those. Nothing is checked beyond it. */
  #rejection: Uint8Array | undefined;

  constructor(policies: StatementPolicies, router: Router) {
    this.policies = policies;
    this.#router = router;
  }

  /**
   * Returns the ErrorResponse for an unconsumed statement, if it is rejected. `index` is its position
   * among them; the earlier ones must have been admitted.
   */
  check(statement: StatementText, index = 0): Uint8Array | undefined {
    const client = this.#router.session;
    if (index < this.#admitted) return this.policies.recheck(statement, client);
    this.#rejection ??= this.policies.check(statement, client);
    if (this.#rejection === undefined) this.#admitted++;
    return this.#rejection;
  }

  /** Like `check`, for the next message, at [at, end). It may have any type and be incomplete. */
  checkMessage(bytes: Uint8Array, at: number, end: number): Uint8Array | undefined {
    const message = bytes.subarray(at, end);
    // A handler may consume an unnamed Parse together with its Bind, so the Parse stands for both.
    if (!isStatement(message[0]) && executionAt(bytes, at) === undefined)
      return this.recheckMessage(message);
    // The text is unknown for a Bind of a SQL-level prepared statement, or of a missing one.
    return this.check(this.#peek(message) ?? { sql: "", analysis: this.#router.analysis("") });
  }

  /** Applies only the pure policies to the message at the start of `bytes`. */
  recheckMessage(bytes: Uint8Array): Uint8Array | undefined {
    const statement = this.#peek(bytes);
    return statement && this.policies.recheck(statement, this.#router.session);
  }

  /**
   * An unnamed Parse can be rejected, since it takes a connection and locks. A named one is accepted,
   * as after REVOKE: psycopg would keep using the name of a failed one.
   */
  #peek(message: Uint8Array): StatementText | undefined {
    if (message[0] === FRONTEND.Parse && message[HEADER_SIZE] !== 0) return undefined;
    return peekAnyStatement(this.#router, message);
  }

  /** The messages that start in [from, to) were sent, rejected or skipped. */
  onConsumed(bytes: Uint8Array, from: number, to: number): void {
    if (this.#admitted === 0 && this.#rejection === undefined) return;
    const count = countStatements(bytes, from, to);
    if (count > this.#admitted) this.#rejection = undefined;
    this.#admitted = Math.max(0, this.#admitted - count);
  }

  /** These consumed messages will be read again, before all others. None of them was rejected. */
  onPushedBack(bytes: Uint8Array): void {
    this.#admitted += countStatements(bytes, 0, bytes.length);
  }

  /** Takes over the verdicts of a session whose unconsumed input moves to this one. */
  inherit(previous: StatementAdmission): void {
    this.#admitted = previous.#admitted;
    this.#rejection = previous.#rejection;
  }
}

const isStatement = (type: number | undefined): boolean =>
  type === FRONTEND.Query || type === FRONTEND.Bind;

function countStatements(bytes: Uint8Array, from: number, to: number): number {
  let count = 0;
  for (let at = from; at < to; at = endOfMessage(bytes, at)) if (isStatement(bytes[at])) count++;
  return count;
}
