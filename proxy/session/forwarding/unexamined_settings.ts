/**
 * A shared connection gets the client's settings when it is taken. But pgpool knows a new setting only when it has examined
 * the primary, which a pipeline may delay. Until then reads must not move to a node that has missed the SET.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import type { SessionRouter } from "../routing/router.ts";

export class UnexaminedSettings {
  readonly #router: SessionRouter;
  readonly #missedBy = new Set<NodeId>();
  /** How often the node for reads had been chosen before the first node missed a SET. */
  #choices = 0;

  constructor(router: SessionRouter) {
    this.#router = router;
    router.session.nodesWithoutSettings = this.#missedBy;
  }

  /** A SET for the session has succeeded on these nodes. */
  noteSet(ranOn: readonly NodeLink[]): void {
    const { cluster, session } = this.#router;
    if (this.#missedBy.size === 0) this.#choices = session.choices;
    for (const { id } of cluster.nodes)
      if (!ranOn.some((link) => link.id === id)) this.#missedBy.add(id);
  }

  /** Each connection that the client takes from now on gets all settings. So a choice among fewer nodes is made again. */
  noteExamined(): void {
    if (this.#missedBy.size === 0) return;
    this.#missedBy.clear();
    if (this.#router.session.choices === this.#choices) return;
    this.#router.session.loadBalanceNode = undefined;
    this.#router.plain.forgetOwn();
  }
}
