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
import type { StatementFacts } from "../../../core/sql/facts.ts";
import type { NodeLink } from "../due_response.ts";
import { endsPlainly } from "../transaction_ends.ts";

export class UnansweredBegin {
  readonly #links: readonly NodeLink[];
  readonly #primary: NodeLink;
  /** The node that was sent statements of the transaction. */
  #node: NodeLink | undefined;
  /** The statement of the last `noteWhole`. */
  #whole: StatementFacts | undefined;

  constructor(links: readonly NodeLink[], primary: NodeLink) {
    this.#links = links;
    this.#primary = primary;
  }

  /**
   * A request with this statement alone has arrived up to its end, and makes no name. Only such a COMMIT is sent:
   * the other nodes read all of it, also if the primary skips it or has failed before.
   */
  noteWhole(facts: StatementFacts): void {
    this.#whole = facts;
  }

  /** Whether a message about this statement may be sent to `links` now. If so, it counts as sent. */
  admits(facts: StatementFacts, links: readonly NodeLink[]): boolean {
    if (facts.multiStatement || !links.every((link) => this.#links.includes(link))) return false;
    if (endsPlainly(facts)) {
      const isForAll = facts === this.#whole && links.length === this.#links.length;
      return isForAll && (this.#node ?? this.#primary) === this.#primary;
    }
    const { kind } = facts.statement;
    if (links.length > 1 || (kind !== "select" && kind !== "write")) return false;
    this.#node ??= links[0];
    return this.#node === links[0];
  }
}
