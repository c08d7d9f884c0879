/**
 * Converts a batch into node requests. A batch with leading statements such as BEGIN yields three:
 * the leading part, the rest, and the whole (pipelined_begin.ts).
 */
import { withPlace } from "../../protocol/messages.ts";
import { syncMessage } from "../../protocol/own_messages.ts";
import type { Exchange } from "../exchange.ts";
import { preludeOf } from "../prelude.ts";
import type { Replica } from "../replica.ts";
import type { Asked, NodeRequest, Question, Values } from "../scripts.ts";
import {
  describedAs,
  needsSnapshot,
  type Pending,
  type ReplicatedStatement,
} from "./segment_messages.ts";
import type { SegmentsHost } from "./segments_host.ts";
import type { StatementCopies } from "./statement_copies.ts";

const binds = ({ label }: Pending): boolean => label === "Bind";
/** Whether the message creates a portal that an internal transaction can keep open. */
const bindsInBlock = (each: Pending): boolean =>
  binds(each) && each.statement?.facts.inBlock !== "refused";
/** A portal that was bound in an earlier batch exists only on the nodes that bound it. */
const executesOldPortal = ({ executes, portal }: Pending): boolean =>
  executes !== undefined && portal?.state !== "sent";

type BatchEnds = {
  /** The client's Sync follows the messages. */
  readonly last: boolean;
  /** See `ExchangeEnd`. It is 0 when pgpool adds no ReadyForQuery. */
  readonly readyAfter: number;
};

export class BatchRequests {
  readonly #session: SegmentsHost;
  readonly #copies: StatementCopies;
  readonly #pending: readonly Pending[];
  readonly #ends: BatchEnds;
  /** `from` is the index of the first message that the node was sent. */
  readonly #asked: (Asked & { readonly from: number })[] = [];

  constructor(
    session: SegmentsHost,
    copies: StatementCopies,
    pending: readonly Pending[],
    ends: BatchEnds,
  ) {
    this.#session = session;
    this.#copies = copies;
    this.#pending = pending;
    this.#ends = ends;
  }

  /**
   * Builds the batch's request. The first `count` messages belong to a leading BEGIN. See `Opening`
   * for `snapshotAfter`.
   */
  request(count: number, snapshotAfter: number): NodeRequest {
    const end = this.#pending.length;
    const whole = this.#part(0, end);
    if (count === 0) return whole;
    const opening = { begin: this.#part(0, count), count, whole, snapshotAfter };
    return { ...this.#part(count, end), opening };
  }

  /** The nodes that have executed the message at this index, or will do so in the `LastCommit`. */
  doneBy(index: number): readonly Replica[] {
    return this.#asked.flatMap(({ replica, exchange, from }) =>
      from <= index && (exchange.isDue || index < exchange.completed) ? [replica] : [],
    );
  }

  #part(from: number, to: number): NodeRequest {
    const pending = this.#pending.slice(from, to);
    const executed = pending.findLast(({ executes }) => executes)?.executes;
    const bound = (pending.find(bindsInBlock) ?? pending.find(binds))?.statement;
    const subject = executed ?? bound ?? pending.find(({ statement }) => statement)?.statement;
    const facts = subject?.facts ?? this.#session.router.facts("");
    // The later statements need no other locks than the first.
    const locks = pending.find(({ executes }) => executes)?.executes?.locks ?? [];
    const hidden = pending.map(({ hides }) => hides).filter((first) => first !== undefined);
    return {
      sql: subject?.sql ?? "",
      facts,
      statements: pending.flatMap(({ executes }, i) =>
        executes ? { facts: executes.facts, sql: executes.sql, at: from + i } : [],
      ),
      protocol: "extended",
      executes: executed !== undefined,
      repeatable: facts.destination === "either" && !pending.some(executesOldPortal),
      last: this.#ends.last,
      lasting: executed !== undefined || bound !== undefined,
      looks: pending.some(needsSnapshot),
      prelude: this.#prelude(pending, locks),
      along: undefined,
      numbered: locks,
      parameters: hidden.length === 0 ? undefined : (frame) => describedAs(frame, hidden.shift()),
      message: () => Buffer.concat([...pending.map(({ bytes }) => bytes), syncMessage]),
      before: (replica) => this.#copies.lacking(pending, replica),
      note: (replica, exchange) => this.#note(pending, from, replica, exchange),
    };
  }

  #note(pending: readonly Pending[], from: number, replica: Replica, exchange: Exchange): void {
    const all = this.#pending;
    this.#asked.push({ replica, exchange, from });
    // This node may have received BEGIN in an earlier exchange. Count it here so that responses are
    // comparable across nodes.
    exchange.completed = from;
    for (const { executes } of all.slice(0, from)) if (executes) exchange.rowCounts.push(0);
    if (pending.some(({ placeOf }) => placeOf !== undefined)) {
      exchange.instead = (error) => {
        const placeOf = all[exchange.completed]?.placeOf;
        return placeOf && withPlace(error, placeOf);
      };
    }
    if (pending.some(({ isOwn }) => isOwn)) exchange.hidden = all.map(({ isOwn }) => isOwn);
    const { readyAfter } = this.#ends;
    if (readyAfter > 0) exchange.end = { kind: "sync", readyAfter };
    const { ports } = this.#session;
    for (const { label, statement, why } of pending) {
      if (label === undefined || statement === undefined) continue;
      ports.notes.sent(replica, label, statement.sql, statement.facts, why);
    }
  }

  #prelude(
    pending: readonly Pending[],
    locks: ReplicatedStatement["locks"],
  ): NodeRequest["prelude"] {
    const questions = pending.flatMap((each): Question[] => {
      const { question } = each;
      if (question === undefined) return [];
      const answer = (values: Values) => {
        each.bytes = question.apply(values);
      };
      return [{ asked: question.asked, answer }];
    });
    return preludeOf({ group: this.#session.group, protocol: "extended", locks, questions });
  }
}
