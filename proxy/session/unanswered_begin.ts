/**
 * A BEGIN that was sent to several nodes, of which none has answered yet. Drivers send the first statement of a
 * transaction together with its BEGIN, and pipelines may send all of it. These messages need not wait:
 *
 * - reads and writes for one of the nodes. That node keeps their order, and nothing is committed before the
 *   client ends the transaction;
 * - COMMIT and ROLLBACK, if that node is the primary. The other nodes have an empty transaction, so it does not
 *   matter whether they end it although the primary has failed;
 * - Sync.
 */
import type { StatementFacts } from "../../core/sql/facts.ts";
import type { NodeLink } from "./due_response.ts";
import { endsPlainly } from "./transaction_ends.ts";

export class UnansweredBegin {
  readonly #links: readonly NodeLink[];
  readonly #primary: NodeLink;
  /** The node that was sent statements of the transaction. */
  #node: NodeLink | undefined;
  #isEnding = false;

  constructor(links: readonly NodeLink[], primary: NodeLink) {
    this.#links = links;
    this.#primary = primary;
  }

  /** Whether a statement may fail on one node alone, which then skips messages that the others read. */
  get hasStatements(): boolean {
    return this.#node !== undefined;
  }

  /** Whether a message about this statement may be sent to `links` now. If so, it counts as sent. */
  admits(facts: StatementFacts, links: readonly NodeLink[]): boolean {
    if (facts.multiStatement || !links.every((link) => this.#links.includes(link))) return false;
    if (endsPlainly(facts)) {
      this.#isEnding = true;
      return links.length === this.#links.length && (this.#node ?? this.#primary) === this.#primary;
    }
    const { kind } = facts.statement;
    if (this.#isEnding || links.length > 1 || (kind !== "select" && kind !== "write")) return false;
    this.#node ??= links[0];
    return this.#node === links[0];
  }
}
