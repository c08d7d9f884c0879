/**
 * Statements that set up a pooled connection, as the prefix of the client's first request. They form
 * a transaction block of their own, so that the request cannot roll them back.
 */
import { BACKEND } from "../../../core/wire/codes.ts";
import { closeOf, parseOf, runMessagesOf, syncMessage } from "../../protocol/internal_messages.ts";
import { concatenated } from "../../protocol/partial_frame.ts";
import { type ByteSink, IDLE } from "../../protocol/pending_response.ts";
import { type Prefix, PrefixedRequest } from "../../protocol/prefixed_request.ts";
import { endOfClientMessage, isSimpleRequest } from "../../protocol/request_boundaries.ts";
import type { FilterAction } from "../../protocol/response_filter.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import type { DeferredReports } from "./deferred_reports.ts";

const run = concatenated(runMessagesOf(""));
/** ParseComplete, BindComplete and CommandComplete. */
const STATEMENT_RESPONSES = 3;
const beginMessages = concatenated([parseOf("", "BEGIN"), run]);
/**
 * A cancel request can raise an error after the COMMIT response, so only CloseComplete confirms
 * success.
 */
const commitMessages = concatenated([parseOf("", "COMMIT"), run, closeOf("")]);

const CACHE_SIZE_MAX = 2000;
const CACHED_SQL_LENGTH_MAX = 500;
/** The same statements precede nearly every transaction when tenants share a pool. */
const messagesBySql = new GenerationalCache<Uint8Array>({ countMax: CACHE_SIZE_MAX });

function messagesOf(sql: string): Uint8Array {
  let messages = messagesBySql.get(sql);
  if (messages === undefined) {
    messages = concatenated([parseOf("", sql), run]);
    if (sql.length <= CACHED_SQL_LENGTH_MAX) messagesBySql.set(sql, messages);
  }
  return messages;
}

function prefixOf(statements: readonly string[]): Prefix {
  const messages = [beginMessages, ...statements.map(messagesOf), commitMessages];
  return { messages, responses: messages.length * STATEMENT_RESPONSES + 1, replacedSize: 0 };
}

/** After a failure, the caller must set the connection up in another way, and send `skipped`. */
type Outcome = "succeeded" | "failed" | "failed_in_transaction";

export class PipelinedSetup extends PrefixedRequest {
  readonly #server: Pick<ByteSink, "send">;
  readonly #reports: DeferredReports;
  #outcome: Outcome | undefined;

  constructor(
    statements: readonly string[],
    server: Pick<ByteSink, "send">,
    reports: DeferredReports,
  ) {
    super(prefixOf(statements));
    this.#server = server;
    this.#reports = reports;
  }

  /** Undefined until the first ReadyForQuery, which the setup's ParameterStatus messages precede. */
  get outcome(): Outcome | undefined {
    return this.#outcome;
  }

  override get isFinished(): boolean {
    return this.#outcome !== undefined;
  }

  protected transmit(bytes: Uint8Array): boolean {
    return this.#server.send(bytes);
  }

  protected override intercepts(type: number): boolean {
    if (type === BACKEND.ReadyForQuery) return this.state !== "unsent";
    return type === BACKEND.ParameterStatus || super.intercepts(type);
  }

  protected override onMessage(bytes: Uint8Array, at: number, end: number): FilterAction {
    if (bytes[at] === BACKEND.ParameterStatus) this.#reports.record(bytes.subarray(at, end));
    else if (this.isUnconfirmed) super.onMessage(bytes, at, end);
    else return this.#onReady(bytes, at, end);
    // Even a notice is not the client's.
    return "hide";
  }

  #onReady(bytes: Uint8Array, at: number, end: number): FilterAction {
    this.#outcome = "succeeded";
    const reports = this.#reports.takeUnexpected();
    return reports.length === 0 ? "forward" : concatenated([...reports, bytes.subarray(at, end)]);
  }

  protected onSuccess(): FilterAction {
    return "hide";
  }

  protected onError(): undefined {
    return undefined;
  }

  protected onSkipped(status: number): void {
    this.#outcome = status === IDLE ? "failed" : "failed_in_transaction";
  }
}

/**
 * Rewrites client data so that a server skipping to Sync drops exactly the first request. Undefined
 * if the first Query is incomplete, when PostgreSQL would ignore a cancel request.
 */
export function withFirstRequestEnded(pieces: readonly Uint8Array[]): Uint8Array[] | undefined {
  const bytes = concatenated(pieces);
  if (!isSimpleRequest(bytes[0])) return [bytes];
  const end = endOfClientMessage(bytes, 0);
  return end > bytes.length ? undefined : [concatenated([syncMessage, bytes.subarray(end)])];
}
