/**
 * A fast-path BEGIN, COMMIT or ROLLBACK for two nodes, with prebuilt messages for the nodes and the
 * client.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import { otherNodesSql } from "../../../routing/route.ts";
import type { Role } from "../../../routing/stage.ts";
import { parseOf, runMessagesOf, syncMessage } from "../../protocol/internal_messages.ts";
import {
  bindComplete,
  noData,
  parseComplete,
  queryMessage,
  readyWith,
  text,
} from "../../protocol/messages.ts";
import { IN_TRANSACTION } from "../../protocol/pending_response.ts";
import { endOfFrame } from "../../protocol/server_frames.ts";
import type { StatementRequest } from "../../protocol/statement_request.ts";
import { int16 } from "../../statements/parameters.ts";
import { beginComplete, needOf } from "../transactions/emulated_server.ts";

/** Common to all requests of one pattern. */
type RequestInfo = {
  readonly analysis: StatementAnalysis;
  /** Undefined for a Query. */
  readonly messages: StatementRequest | undefined;
  /** Empty for a Query. */
  readonly sql: string;
};

const runUnnamed = Buffer.concat(runMessagesOf(""));

export class TransactionBoundary {
  readonly #request: Uint8Array;
  readonly #isQuery: boolean;
  readonly sql: string;
  readonly #standbySql: string;
  /** False if only a server can validate the request. */
  readonly isValid: boolean;
  /** The Query for a standby, without options that it refuses; undefined when it gets the client's request. */
  readonly forStandby: Uint8Array | undefined;
  /** The synthetic response to a BEGIN. */
  readonly response: Uint8Array;
  readonly #deferredOnPrimary: Uint8Array;
  readonly #deferredOnStandby: Uint8Array;

  constructor({ analysis, messages, sql }: RequestInfo, request: Uint8Array) {
    const otherSql = otherNodesSql(analysis);
    this.#request = new Uint8Array(request);
    this.#isQuery = messages === undefined;
    this.sql = messages === undefined ? text(request, 5, request.length - 1) : sql;
    this.#standbySql = otherSql ?? this.sql;
    this.isValid =
      needOf(analysis, this.sql) !== undefined && (!messages || hasNoValues(request, messages));
    this.forStandby = this.#isQuery && otherSql !== undefined ? queryMessage(otherSql) : undefined;
    this.response = Buffer.concat([
      ...acks(messages),
      beginComplete(analysis),
      readyWith(IN_TRANSACTION),
    ]);
    this.#deferredOnPrimary = Buffer.concat([parseOf("", this.sql), runUnnamed]);
    this.#deferredOnStandby = Buffer.concat([parseOf("", this.#standbySql), runUnnamed]);
  }

  /** Requests of one pattern may differ in their comments, and in the values of their Bind. */
  matches(request: Uint8Array): boolean {
    return areEqual(request, this.#request);
  }

  /** The BEGIN without a Sync, so that the server skips the next statement if it fails. */
  withoutSync(role: Role): Uint8Array {
    return role === "primary" ? this.#deferredOnPrimary : this.#deferredOnStandby;
  }

  /** The BEGIN as a separate request. */
  standalone(role: Role): Uint8Array {
    if (!this.#isQuery) return Buffer.concat([this.withoutSync(role), syncMessage]);
    return queryMessage(role === "primary" ? this.sql : this.#standbySql);
  }
}

/** Whether the Bind has no parameters and no trailing bytes. */
function hasNoValues(request: Uint8Array, { bindAt, valuesAt }: StatementRequest): boolean {
  const formats = int16(request, valuesAt);
  const countAt = valuesAt + 2 + 2 * formats;
  const end = countAt + 4 + 2 * int16(request, countAt + 2);
  const bindEnd = endOfFrame(request, bindAt);
  return formats <= 1 && int16(request, countAt) === 0 && end === bindEnd;
}

/** The responses that precede the Execute's. */
function acks(messages: StatementRequest | undefined): readonly Uint8Array[] {
  if (messages === undefined) return [];
  const bound = messages.describes ? [bindComplete, noData] : [bindComplete];
  return messages.parse === undefined ? bound : [parseComplete, ...bound];
}
