/** The policies that admit or reject the statements of a process's clients. */

import type { StatementText } from "../../protocol/statement_text.ts";

export type ClientIdentity = { readonly user: string; readonly database: string };

export interface StatementPolicy {
  /**
   * Called once for each Query or Bind, before it takes a connection. Returns an ErrorResponse to
   * reject it. The policies that were enabled later then do not see it.
   */
  check(statement: StatementText, client: ClientIdentity): Uint8Array | undefined;
  /**
   * Set if `check` has no side effects. It is then also called for an unnamed Parse, and whenever a
   * waiting statement is retried.
   */
  readonly isPure?: boolean;
}

export class StatementPolicies {
  /** Test this first: while it is false, nothing has to be decoded. */
  isActive = false;
  #enabled: readonly StatementPolicy[] = [];

  enable(policy: StatementPolicy): void {
    if (!this.#enabled.includes(policy)) this.#enabled = [...this.#enabled, policy];
    this.isActive = true;
  }

  disable(policy: StatementPolicy): void {
    this.#enabled = this.#enabled.filter((each) => each !== policy);
    this.isActive = this.#enabled.length > 0;
  }

  /** Sees each statement exactly once. Returns the ErrorResponse of the first policy that rejects it. */
  check(statement: StatementText, client: ClientIdentity): Uint8Array | undefined {
    for (const policy of this.#enabled) {
      const error = policy.check(statement, client);
      if (error !== undefined && isRejectable(statement)) return error;
    }
    return undefined;
  }

  /** Like `check`, with only the pure policies, so it can be repeated. */
  recheck(statement: StatementText, client: ClientIdentity): Uint8Array | undefined {
    for (const policy of this.#enabled) {
      const error = policy.isPure === true ? policy.check(statement, client) : undefined;
      if (error !== undefined && isRejectable(statement)) return error;
    }
    return undefined;
  }
}

/**
 * After a rejected BEGIN, pipelined statements would run in autocommit. After a rejected ROLLBACK,
 * the transaction would keep its connection.
 */
const isRejectable = ({ analysis }: StatementText): boolean =>
  analysis.statement.kind !== "transaction" || analysis.multiStatement;
