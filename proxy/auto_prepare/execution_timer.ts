/** Times one request on a server connection, and acts on what its duration shows about the plan. */
import type { NodeId } from "../../core/base/state.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import type { StatementEntry } from "../session/statements/statement_table.ts";
import { suspend } from "./check_queue.ts";

/** Sees a lease's responses before the session does. */
export interface ResponseObserver {
  /** Returns whether it needs no further chunk. */
  onResponse(chunk: Uint8Array): boolean;
}

export interface TimingHost {
  now(): number;
  /** `values` are those of a prepared execution that took much longer than usual. */
  onOutlier(node: NodeId, entry: StatementEntry, values: Uint8Array): void;
}

const READY_SIZE = 6;
/** CommandComplete and ReadyForQuery. */
const BEGIN_RESPONSE_SIZE = 17;

export class ExecutionTimer implements ResponseObserver {
  readonly #host: TimingHost;
  readonly #node: NodeId;
  readonly #entry: StatementEntry;
  /** Undefined unless it uses the shared plan. */
  readonly #values: Uint8Array | undefined;
  readonly #startedAt: number;
  #pendingBeginSize: number;

  constructor(
    host: TimingHost,
    node: NodeId,
    entry: StatementEntry,
    values: Uint8Array | undefined,
    followsBeginQuery: boolean,
  ) {
    this.#host = host;
    this.#node = node;
    this.#entry = entry;
    this.#values = values;
    this.#startedAt = host.now();
    this.#pendingBeginSize = followsBeginQuery ? BEGIN_RESPONSE_SIZE : 0;
  }

  onResponse(chunk: Uint8Array): boolean {
    this.#pendingBeginSize -= chunk.length;
    // Data that looks like the end only shortens one measurement.
    const at = chunk.length - READY_SIZE;
    const isReady = chunk[at] === BACKEND.ReadyForQuery && chunk[at + 4] === READY_SIZE - 1;
    if (!isReady || this.#pendingBeginSize >= 0) return false;
    const [entry, values, now] = [this.#entry, this.#values, this.#host.now()];
    const finding = entry.slowdown.record(values !== undefined, this.#startedAt, now);
    if (finding === "slower") suspend(entry, "slower", now);
    else if (finding === "outlier" && values) this.#host.onOutlier(this.#node, entry, values);
    return true;
  }
}
