/**
 * A pooled connection gets the client's settings when acquired, but new settings are known only
 * once inspected on the primary, which a pipeline may delay. Until then, reads must not move to a
 * node that missed the SET.
 */
import type { NodeId } from "../../../../core/base/state.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { SessionRouter } from "../../router/router.ts";

export class UninspectedSettings {
  readonly #router: SessionRouter;
  readonly #missedBy = new Set<NodeId>();
  /** Number of read node selections when the first node missed a SET. */
  #choices = 0;

  constructor(router: SessionRouter) {
    this.#router = router;
    router.session.nodesWithoutSettings = this.#missedBy;
  }

  /** A SET for the session has succeeded on these nodes. */
  onSet(ranOn: readonly NodeLink[]): void {
    const { cluster, session } = this.#router;
    if (this.#missedBy.size === 0) this.#choices = session.selectionCount;
    for (const { id } of cluster.nodes)
      if (!ranOn.some((link) => link.id === id)) this.#missedBy.add(id);
  }

  /** Connections acquired from now on get all settings, so redo a selection that excluded nodes. */
  onInspected(): void {
    if (this.#missedBy.size === 0) return;
    this.#missedBy.clear();
    if (this.#router.session.selectionCount === this.#choices) return;
    this.#router.session.loadBalanceNode = undefined;
    this.#router.stateless.clearPrivate();
  }
}
