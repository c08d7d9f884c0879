/** The blocked statements of this pgpool. Engines and older processes get a copy on each change. */

import type { Log } from "../../core/base/ports.ts";
import { formatTimeWithZone } from "../../core/base/time.ts";
import { clampDelay } from "../../core/base/timer.ts";
import {
  type BlockRequest,
  InvalidBlock,
  newBlock,
  type StatementBlock,
} from "../../core/reports/console/statement_blocks.ts";
import type { PoolHolder, StatementView } from "../../core/reports/view/view.ts";

type BlockListDeps = {
  readonly statements: () => Promise<readonly StatementView[]>;
  /** These include statements that have not completed yet. */
  readonly holders: () => Promise<readonly PoolHolder[]>;
  /** Resolves when the list is in effect. */
  readonly apply: (blocks: readonly StatementBlock[]) => Promise<void>;
  /** Throws if a change would be lost, as during an upgrade. */
  readonly requireNewest: () => void;
  readonly log: Log;
};

export class BlockList {
  readonly #deps: BlockListDeps;
  #blocks: readonly StatementBlock[] = [];
  #expiry: ReturnType<typeof setTimeout> | undefined;

  constructor(deps: BlockListDeps) {
    this.#deps = deps;
  }

  get all(): readonly StatementBlock[] {
    return this.#blocks;
  }

  /** Blocking a statement again replaces its duration. */
  async block(request: BlockRequest): Promise<void> {
    const { statements, holders, requireNewest, log } = this.#deps;
    const { queryId } = request;
    const query =
      (await statements()).find(({ id }) => id === queryId)?.query ??
      (await holders()).find((holder) => holder.queryId === queryId)?.query;
    requireNewest();
    const block = newBlock(this.#blocks, request, query, Date.now());
    const until = block.expires_at === null ? "" : ` until ${formatTimeWithZone(block.expires_at)}`;
    log.write("LOG", `statement ${queryId} is blocked${until}`, {
      detail: block.query ?? undefined,
    });
    await this.replace([...this.#without(queryId), block]);
  }

  async unblock(queryId: string): Promise<void> {
    this.#deps.requireNewest();
    const rest = this.#without(queryId);
    if (rest.length === this.#blocks.length)
      throw new InvalidBlock(`statement ${queryId} is not blocked`);
    this.#deps.log.write("LOG", `statement ${queryId} is unblocked`);
    await this.replace(rest);
  }

  /** Also takes the list from the other process of an upgrade. */
  replace(blocks: readonly StatementBlock[]): Promise<void> {
    this.#blocks = blocks;
    this.#scheduleExpiry();
    return this.#deps.apply(blocks);
  }

  #without(queryId: string): readonly StatementBlock[] {
    return this.#blocks.filter(({ query_id }) => query_id !== queryId);
  }

  #scheduleExpiry(): void {
    clearTimeout(this.#expiry);
    const next = Math.min(...this.#blocks.map(({ expires_at }) => expires_at ?? Infinity));
    if (next === Infinity) return;
    this.#expiry = setTimeout(() => this.#expire(), clampDelay(next - Date.now()));
    this.#expiry.unref();
  }

  #expire(): void {
    const now = Date.now();
    const expired = this.#blocks.filter(({ expires_at }) => (expires_at ?? Infinity) <= now);
    for (const { query_id } of expired)
      this.#deps.log.write("LOG", `statement ${query_id} is unblocked: its block has expired`);
    void this.replace(this.#blocks.filter((block) => !expired.includes(block)));
  }
}
