/** The blocked statements of this pgpool. Engines and older processes get a copy on each change. */

import type { Log } from "../../core/base/ports.ts";
import { printableLine } from "../../core/base/printable.ts";
import { formatTimeWithZone } from "../../core/base/time.ts";
import { clampDelay } from "../../core/base/timer.ts";
import {
  type BlockRequest,
  InvalidBlock,
  newBlock,
  type StatementBlock,
} from "../../core/reports/console/statement_blocks.ts";
import type { ClusterEvent } from "../../core/reports/view/events.ts";
import type { PoolHolder, StatementView } from "../../core/reports/view/view.ts";
import type { BlockFile } from "./block_file.ts";

type BlockListDeps = {
  readonly statements: () => Promise<readonly StatementView[]>;
  /** These include statements that have not completed yet. */
  readonly holders: () => Promise<readonly PoolHolder[]>;
  /** Resolves when the list is in effect. */
  readonly apply: (blocks: readonly StatementBlock[]) => Promise<void>;
  /** Throws if a change would be lost, as during an upgrade. */
  readonly requireNewest: () => void;
  readonly file: Pick<BlockFile, "read" | "write">;
  readonly log: Log;
};

const EVENTS_MAX = 20;

export class BlockList {
  readonly #deps: BlockListDeps;
  #blocks: readonly StatementBlock[] = [];
  #events: readonly ClusterEvent[] = [];
  #expiry: ReturnType<typeof setTimeout> | undefined;

  constructor(deps: BlockListDeps) {
    this.#deps = deps;
  }

  get all(): readonly StatementBlock[] {
    return this.#blocks;
  }

  /** Oldest first. */
  get events(): readonly ClusterEvent[] {
    return this.#events;
  }

  /** `inherited` is the list of the old process in an upgrade, which may not have saved it. */
  async restore(inherited: readonly StatementBlock[] | undefined): Promise<void> {
    const blocks = (inherited ?? this.#deps.file.read()).filter((each) => !hasExpired(each));
    if (blocks.length === 0) return;
    for (const block of blocks) this.#report(block, `is still blocked${untilOf(block)}`);
    await this.#save(blocks);
  }

  async block(request: BlockRequest): Promise<void> {
    const { statements, holders, requireNewest } = this.#deps;
    const { queryId } = request;
    const query =
      (await statements()).find(({ id }) => id === queryId)?.query ??
      (await holders()).find((holder) => holder.queryId === queryId)?.query;
    requireNewest();
    const block = newBlock(this.#blocks, request, query, Date.now());
    this.#report(block, `is blocked${untilOf(block)}`);
    await this.#save([...this.#without(queryId), block]);
  }

  async unblock(queryId: string): Promise<void> {
    this.#deps.requireNewest();
    const block = this.#blocks.find(({ query_id }) => query_id === queryId);
    if (block === undefined) throw new InvalidBlock(`statement ${queryId} is not blocked`);
    this.#report(block, "is unblocked");
    await this.#save(this.#without(queryId));
  }

  /** Also takes the list from the other process of an upgrade. */
  replace(blocks: readonly StatementBlock[]): Promise<void> {
    this.#blocks = blocks;
    this.#scheduleExpiry();
    return this.#deps.apply(blocks);
  }

  /** An expiry is not saved, because the old process of an upgrade could overwrite a newer list. */
  #save(blocks: readonly StatementBlock[]): Promise<void> {
    this.#deps.file.write(blocks);
    return this.replace(blocks);
  }

  #report({ query_id, query }: StatementBlock, change: string): void {
    const text = `statement ${query_id} ${change}`;
    this.#deps.log.write("LOG", text, { detail: query ?? undefined });
    const cause = query === null ? undefined : printableLine(query);
    const event = { at: Date.now(), node: undefined, text, cause };
    this.#events = [...this.#events, event].slice(-EVENTS_MAX);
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
    const expired = this.#blocks.filter(hasExpired);
    for (const block of expired) this.#report(block, "is unblocked: its block has expired");
    void this.replace(this.#blocks.filter((block) => !expired.includes(block)));
  }
}

const hasExpired = ({ expires_at }: StatementBlock): boolean =>
  expires_at !== null && expires_at <= Date.now();

const untilOf = ({ expires_at }: StatementBlock): string =>
  expires_at === null ? "" : ` until ${formatTimeWithZone(expires_at)}`;
