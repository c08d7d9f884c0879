/**
 * Restores a connection after an internal query has failed. The session sees a query that returned no row, so its
 * transaction and segment state never reflect the error.
 */

import { encodeBackend } from "../../../../core/wire/backend.ts";
import { BACKEND } from "../../../../core/wire/codes.ts";
import { backendBodySizeMax, FrameDecoder } from "../../../../core/wire/frame.ts";
import {
  closeInternal,
  INTERNAL_NAME,
  runInternal,
  syncMessage,
} from "../../../protocol/internal_messages.ts";
import {
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type ResponseKind,
} from "../../../protocol/pending_response.ts";
import { isFatal } from "../../../protocol/server_frames.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type QueryRecoveryContext = Pick<SessionCore, "transaction"> & {
  readonly block: TransactionBlock;
  readonly segment: Segment;
};

export const savepointSql = `SAVEPOINT ${INTERNAL_NAME}`;
export const releaseSql = `RELEASE ${INTERNAL_NAME}`;
const rollback = [runInternal(`ROLLBACK TO ${INTERNAL_NAME}`), runInternal(releaseSql)];

/** `sync`: an error aborts no work of the client. `none`: it does, and PostgreSQL allows no savepoint here. */
export type RecoveryMethod = "sync" | "savepoint" | "none";

/** Requires that no response is pending. */
export function recoveryMethod(session: QueryRecoveryContext, link: NodeLink): RecoveryMethod {
  const { block, segment, transaction } = session;
  if (!link.inSegment || !segment.hasExecuted) {
    if (link.status === IN_TRANSACTION) return "savepoint";
    return link.status === IDLE && !(link.inSegment && segment.hasPortals) ? "sync" : "none";
  }
  // The segment may have run BEGIN or COMMIT since the last ReadyForQuery.
  const { status, wasOpen, failed } = transaction;
  return status === "T" && wasOpen && !failed && link === block.link ? "savepoint" : "none";
}

const successes: Partial<Record<ResponseKind, Uint8Array>> = {
  Parse: encodeBackend({ kind: "ParseComplete" }),
  Bind: encodeBackend({ kind: "BindComplete" }),
  Execute: encodeBackend({ kind: "EmptyQueryResponse" }),
  Close: encodeBackend({ kind: "CloseComplete" }),
};

/** A `NodeLink.filter` that reads from the query's ErrorResponse to the end of the response to `request`. */
export class QueryRecovery {
  readonly request: Uint8Array;
  readonly #link: NodeLink;
  readonly #hasSync: boolean;
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
  readonly #asynchronous: Uint8Array[] = [];
  readonly #errors: Uint8Array[] = [];
  /** One for the query and one for the recovery. */
  #pendingSyncs = 2;

  constructor(link: NodeLink, method: Exclude<RecoveryMethod, "none">) {
    this.#link = link;
    this.#hasSync = [...link.queue].some(({ kind }) => kind === "Sync");
    this.request = Buffer.concat([
      ...(this.#hasSync ? [] : [syncMessage]),
      closeInternal,
      ...(method === "savepoint" ? rollback : []),
      syncMessage,
    ]);
  }

  receive(chunk: Uint8Array): Uint8Array | undefined {
    const decoder = this.#decoder;
    decoder.add(Uint8Array.from(chunk));
    for (let frame = decoder.next(); frame !== undefined; frame = decoder.next()) {
      const { type, raw } = frame;
      if (type === BACKEND.ErrorResponse) {
        if (isFatal(raw)) return this.#finish([raw]);
        this.#errors.push(raw);
      } else if (type === BACKEND.ParameterStatus || type === BACKEND.NotificationResponse) {
        this.#asynchronous.push(raw);
      } else if (type === BACKEND.ReadyForQuery && --this.#pendingSyncs === 0) {
        return this.#finish([...this.#responses(), ...(this.#hasSync ? [raw] : [])]);
      }
    }
    return undefined;
  }

  /** If the recovery has failed too, the transaction is aborted and the client must get the original error. */
  #responses(): readonly Uint8Array[] {
    if (this.#errors.length > 1) return this.#errors.slice(0, 1);
    return [...this.#link.queue].flatMap(({ kind }) => successes[kind] ?? []);
  }

  #finish(responses: readonly Uint8Array[]): Uint8Array {
    return new Uint8Array(
      Buffer.concat([...this.#asynchronous, ...responses, this.#decoder.rest()]),
    );
  }
}
