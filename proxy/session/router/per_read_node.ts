import type { NodeId } from "../../../core/base/state.ts";

/** Routes depend on the read node. This keeps the route caches of a session's other read nodes. */
export class PerReadNode<T> {
  readonly #saved: (T | undefined)[] = [];

  /** Saves `current` for the node `from`, and removes and returns what was saved for `to`. */
  swap(current: T, from: NodeId, to: NodeId): T | undefined {
    const next = this.#saved[to];
    this.#saved[to] = undefined;
    this.#saved[from] = current;
    return next;
  }

  values(): readonly T[] {
    return this.#saved.filter((each) => each !== undefined);
  }
}
