/**
 * Keeps the client's ParameterStatus values right while a block with local settings runs on a standby
 * or moves. The client must not see the rollback of a move until its block ends.
 */

import {
  emptyMap,
  emptySet,
  writableMap,
  writableSet,
} from "../../../../core/base/shared_empty.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { cstringEnd, text } from "../../../protocol/messages.ts";
import type { PendingResponse } from "../../../protocol/pending_response.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { MOVE } from "../queue/subjects.ts";

type LocalParametersContext = Pick<SessionCore, "cache" | "primaryLink" | "responses" | "router">;

export class LocalParameters {
  readonly #session: LocalParametersContext;
  #hasLocalSettings = false;
  /** Whether the next ReadyForQuery ends a request with a replay. */
  #isReplaying = false;
  /** The names for which the client has a local value from a standby. */
  #fromStandby: Set<string> = emptySet;
  /** The reports of a move's rollback, by name. */
  #reverted: Map<string, Uint8Array> = emptyMap;

  constructor(session: LocalParametersContext) {
    this.#session = session;
  }

  onLocalSetting(): void {
    this.#hasLocalSettings = true;
  }

  /** Returns whether the client receives this ParameterStatus, which arrives in response to `pending`. */
  admits(frame: Uint8Array, pending: PendingResponse | undefined, isPrimary: boolean): boolean {
    if (!this.#hasLocalSettings && this.#fromStandby.size === 0) return isPrimary;
    const name = text(frame, HEADER_SIZE, cstringEnd(frame, HEADER_SIZE, frame.length));
    if (pending?.subject === MOVE && this.#hasLocalSettings) {
      this.#reverted = writableMap(this.#reverted);
      this.#reverted.set(name, frame.slice());
      return false;
    }
    this.#reverted.delete(name);
    const isOfClient = pending !== undefined && pending.visibility !== "nothing";
    if (!isPrimary && (!isOfClient || name === "in_hot_standby")) return false;
    // The reports of a COMMIT come with its Sync, after the block has ended.
    if (!this.#hasLocalSettings) return this.#fromStandby.delete(name) || isPrimary;
    if (!isPrimary) {
      this.#fromStandby = writableSet(this.#fromStandby);
      this.#fromStandby.add(name);
    }
    return true;
  }

  onReplayed(): void {
    this.#isReplaying = true;
  }

  /** A server reports no value that a replay has set and an error or ROLLBACK TO has undone. */
  beforeReady(): void {
    if (this.#isReplaying) this.#reportReverted();
    this.#isReplaying = false;
  }

  onBlockEnd(): void {
    this.#hasLocalSettings = false;
    this.#reportReverted();
  }

  #reportReverted(): void {
    if (this.#reverted.size === 0) return;
    const { cache, primaryLink, responses, router } = this.#session;
    for (const frame of this.#reverted.values()) {
      cache?.parameterChanged(primaryLink, router.onParameterStatus(frame));
      responses.sendAsync(frame);
    }
    this.#reverted = emptyMap;
  }
}
