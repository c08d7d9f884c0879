/** Measures the traffic and latency of one session. */

import { FRONTEND } from "../../core/wire/codes.ts";
import { add, TRAFFIC } from "./counter_arrays.ts";
import type { Meters } from "./meters.ts";

/** The size of a message without a body. */
const HEADER_SIZE = 5;

/** Terminate does not count as a request. */
const isTerminate = (chunk: Uint8Array): boolean =>
  chunk.length === HEADER_SIZE && chunk[0] === FRONTEND.Terminate;

const endsAt = (chunk: Uint8Array, end: number, type: number): boolean =>
  end >= HEADER_SIZE && chunk[end - 1] === 4 && chunk[end - HEADER_SIZE] === type;

/** Whether the chunk ends with a Flush that follows neither a Sync nor a Query. */
const lacksSync = (chunk: Uint8Array): boolean =>
  endsAt(chunk, chunk.length, FRONTEND.Flush) &&
  !endsAt(chunk, chunk.length - HEADER_SIZE, FRONTEND.Sync) &&
  chunk[0] !== FRONTEND.Query;

type MeteredSession<Link> = {
  readonly busy: boolean;
  readonly inTransaction: boolean;
  readonly stream: { readonly hasPartialMessage: boolean };
  fromClient(chunk: Uint8Array): void;
  fromNode(link: Link, chunk: Uint8Array): void;
};

/** Forwards messages to a session and measures their latency. */
export class Meter<Link = unknown> {
  readonly #session: MeteredSession<Link>;
  readonly #all: Meters;
  readonly #traffic: Float64Array;
  /** The current request's sample weight; 0 if not sampled. */
  #weight = 0;
  #since = 0;
  #overheadMs = 0;
  /** The current transaction's sample weight. */
  #transactionWeight = 0;
  #transactionSince = 0;
  /** Whether a response was pending after the last message. */
  #wasBusy = false;
  /** Whether the last message was a Flush. Its implicit transaction lasts until a Sync. */
  #awaitsSync = false;

  constructor(session: MeteredSession<Link>, all: Meters, database: string) {
    this.#session = session;
    this.#all = all;
    this.#traffic = all.of(database);
  }

  /** The counters of the session's database. */
  get traffic(): Float64Array {
    return this.#traffic;
  }

  recordAssignment(): void {
    add(this.#traffic, TRAFFIC.assignments, 1);
  }

  recordQuery(): void {
    add(this.#traffic, TRAFFIC.queries, 1);
  }

  fromClient(chunk: Uint8Array): void {
    const session = this.#session;
    add(this.#traffic, TRAFFIC.received, chunk.length);
    const followsFlush = this.#awaitsSync;
    this.#awaitsSync = lacksSync(chunk);
    if ((this.#wasBusy && session.busy) || isTerminate(chunk)) {
      session.fromClient(chunk);
      this.#wasBusy = session.busy;
      return;
    }
    const weight = this.#all.nextWeight();
    this.#weight = weight;
    if (weight > 0) this.#begin(weight, followsFlush);
    session.fromClient(chunk);
    if (weight > 0) this.#overheadMs = this.#all.now() - this.#since;
    this.#wasBusy = session.busy;
    if (!this.#wasBusy && !session.stream.hasPartialMessage) this.#end();
  }

  #begin(weight: number, followsFlush: boolean): void {
    this.#since = this.#all.now();
    if (followsFlush || this.#session.inTransaction) return;
    this.#transactionWeight = weight;
    this.#transactionSince = this.#since;
  }

  fromNode(link: Link, chunk: Uint8Array): void {
    const session = this.#session;
    add(this.#traffic, TRAFFIC.sent, chunk.length);
    const startedAt = this.#weight > 0 ? this.#all.now() : 0;
    session.fromNode(link, chunk);
    if (startedAt > 0) this.#overheadMs += this.#all.now() - startedAt;
    if (!this.#wasBusy || session.busy) return;
    this.#wasBusy = false;
    this.#end();
  }

  /** Called when no responses are pending. */
  #end(): void {
    const traffic = this.#traffic;
    const weight = this.#weight;
    const isOver = !this.#awaitsSync && !this.#session.inTransaction;
    if (isOver) add(traffic, TRAFFIC.transactions, 1);
    const isTimed = isOver && this.#transactionWeight > 0;
    if (weight === 0 && !isTimed) return;
    const now = this.#all.now();
    if (weight > 0) {
      const elapsedMs = now - this.#since;
      add(traffic, TRAFFIC.queryMs, elapsedMs * weight);
      this.#all.requests.add(elapsedMs / 1000, weight);
      this.#all.overhead.add(this.#overheadMs / 1000, weight);
      this.#weight = 0;
    }
    if (isTimed) {
      add(traffic, TRAFFIC.transactionMs, (now - this.#transactionSince) * this.#transactionWeight);
      this.#transactionWeight = 0;
    }
  }
}
