/**
 * Converts a batch into node requests. A batch with leading statements such as BEGIN yields three:
 * the leading part, the rest, and the whole (pipelined_begin.ts).
 */

import { syncMessage } from "../../../protocol/internal_messages.ts";
import { withPosition } from "../../../protocol/messages.ts";
import type { Exchange } from "../exchange.ts";
import { preludeOf } from "../prelude.ts";
import type { Replica } from "../replica.ts";
import type { NodeExchange, NodeRequest, ValueLookup, Values } from "../scripts.ts";
import {
  type BatchMessage,
  hideAddedParams,
  needsSnapshot,
  type ReplicatedStatement,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import type { StatementCopies } from "./statement_copies.ts";

const binds = ({ label }: BatchMessage): boolean => label === "Bind";
/** Whether the message creates a portal that an internal transaction can keep open. */
const bindsInBlock = (each: BatchMessage): boolean =>
  binds(each) && each.statement?.analysis.blockBehavior !== "refused";
/** A portal that was bound in an earlier batch exists only on the nodes that bound it. */
const executesOldPortal = ({ executes, portal }: BatchMessage): boolean =>
  executes !== undefined && portal?.state !== "sent";

type BatchEnding = {
  /** The client's Sync follows the messages. */
  readonly last: boolean;
  /** See `ExchangeEnd`. It is 0 when pgpool adds no ReadyForQuery. */
  readonly readyAfter: number;
};

export class BatchRequests {
  readonly #session: SegmentsHost;
  readonly #copies: StatementCopies;
  readonly #pending: readonly BatchMessage[];
  readonly #ending: BatchEnding;
  /** `from` is the index of the first message that the node was sent. */
  readonly #exchanges: (NodeExchange & { readonly from: number })[] = [];

  constructor(
    session: SegmentsHost,
    copies: StatementCopies,
    pending: readonly BatchMessage[],
    ending: BatchEnding,
  ) {
    this.#session = session;
    this.#copies = copies;
    this.#pending = pending;
    this.#ending = ending;
  }

  /**
   * Builds the batch's request. The first `count` messages belong to a leading BEGIN. See `LeadingBegin`
   * for `snapshotAfter`.
   */
  request(count: number, snapshotAfter: number): NodeRequest {
    const end = this.#pending.length;
    const whole = this.#part(0, end);
    if (count === 0) return whole;
    const leadingBegin = { begin: this.#part(0, count), count, whole, snapshotAfter };
    return { ...this.#part(count, end), leadingBegin };
  }

  /** The nodes that have executed the message at this index, or will do so in the `LastCommit`. */
  executedOn(index: number): readonly Replica[] {
    return this.#exchanges.flatMap(({ replica, exchange, from }) =>
      from <= index && (exchange.isPending || index < exchange.completed) ? [replica] : [],
    );
  }

  #part(from: number, to: number): NodeRequest {
    const pending = this.#pending.slice(from, to);
    const executed = pending.findLast(({ executes }) => executes)?.executes;
    const bound = (pending.find(bindsInBlock) ?? pending.find(binds))?.statement;
    const subject = executed ?? bound ?? pending.find(({ statement }) => statement)?.statement;
    const analysis = subject?.analysis ?? this.#session.router.analysis("");
    // The later statements need no other locks than the first.
    const locks = pending.find(({ executes }) => executes)?.executes?.locks ?? [];
    const hidden = pending
      .map(({ firstHiddenParam }) => firstHiddenParam)
      .filter((first) => first !== undefined);
    return {
      sql: subject?.sql ?? "",
      analysis,
      statements: pending.flatMap(({ executes }, i) =>
        executes ? { analysis: executes.analysis, sql: executes.sql, at: from + i } : [],
      ),
      protocol: "extended",
      executes: executed !== undefined,
      repeatable: analysis.destination === "either" && !pending.some(executesOldPortal),
      last: this.#ending.last,
      needsTransaction: executed !== undefined || bound !== undefined,
      requiresSnapshot: pending.some(needsSnapshot),
      prelude: this.#prelude(pending, locks),
      onTimestamp: undefined,
      sequenceLocks: locks,
      parameters:
        hidden.length === 0 ? undefined : (frame) => hideAddedParams(frame, hidden.shift()),
      message: () => Buffer.concat([...pending.map(({ bytes }) => bytes), syncMessage]),
      before: (replica) => this.#copies.missingForBatch(pending, replica),
      onSend: (replica, exchange) => this.#recordSent(pending, from, replica, exchange),
    };
  }

  #recordSent(
    pending: readonly BatchMessage[],
    from: number,
    replica: Replica,
    exchange: Exchange,
  ): void {
    const all = this.#pending;
    this.#exchanges.push({ replica, exchange, from });
    // This node may have received BEGIN in an earlier exchange. Count it here so that responses are
    // comparable across nodes.
    exchange.completed = from;
    for (const { executes } of all.slice(0, from)) if (executes) exchange.rowCounts.push(0);
    if (pending.some(({ mapPosition }) => mapPosition !== undefined)) {
      exchange.mapError = (error) => {
        const mapPosition = all[exchange.completed]?.mapPosition;
        return mapPosition && withPosition(error, mapPosition);
      };
    }
    if (pending.some(({ isInternal }) => isInternal))
      exchange.hidden = all.map(({ isInternal }) => isInternal);
    const { readyAfter } = this.#ending;
    if (readyAfter > 0) exchange.end = { kind: "sync", readyAfter };
    const { ports } = this.#session;
    for (const { label, statement, why } of pending) {
      if (label === undefined || statement === undefined) continue;
      ports.recorder.sent(replica, label, statement.sql, statement.analysis, why);
    }
  }

  #prelude(
    pending: readonly BatchMessage[],
    locks: ReplicatedStatement["locks"],
  ): NodeRequest["prelude"] {
    const lookups = pending.flatMap((each): ValueLookup[] => {
      const { lookup } = each;
      if (lookup === undefined) return [];
      const onValues = (values: Values) => {
        each.bytes = lookup.apply(values);
      };
      return [{ expressions: lookup.expressions, onValues }];
    });
    return preludeOf({ group: this.#session.group, protocol: "extended", locks, lookups });
  }
}
