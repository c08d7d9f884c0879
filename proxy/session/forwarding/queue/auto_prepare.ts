/** Offers a request that is sent as a whole to `auto_prepare`. */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import { beginsTransaction } from "../../../protocol/effects.ts";
import { IDLE, IN_TRANSACTION, type NodeLink } from "../../../protocol/pending_response.ts";
import { executionAt, statementRequestAt } from "../../../protocol/statement_request.ts";
import type { SessionPorts } from "../../handler/ports.ts";
import type { SessionRouter } from "../../router/router.ts";
import { endOfMessage, peekStatement } from "../../statements/peek_statement.ts";
import type { RequestStart } from "../../statements/statement_sharing.ts";

/** For a link with no pending response. Undefined if its state is unknown, or it would fail. */
export function requestStartOn(link: NodeLink): RequestStart | undefined {
  if (!link.hasReadAll || link.connection !== "open" || link.skipping) return undefined;
  if (link.status === IDLE) return "idle";
  return link.status === IN_TRANSACTION ? "block" : undefined;
}

/** The size of a BEGIN that precedes one unnamed statement, as pgjdbc and Npgsql send it; otherwise 0. */
export function pipelinedBeginSize(router: SessionRouter, bytes: Uint8Array): number {
  const size = bytes[0] === FRONTEND.Query ? endOfMessage(bytes, 0) : executionAt(bytes, 0)?.end;
  if (size === undefined || bytes[size] !== FRONTEND.Parse) return 0;
  if (statementRequestAt(bytes, size)?.end !== bytes.length) return 0;
  const analysis = peekStatement(router, bytes, 0)?.analysis;
  return analysis && beginsTransaction(analysis) && !analysis.multiStatement ? size : 0;
}

/** Call directly before sending `request`. Returns whether it runs as a shared statement. */
export function autoPrepare(
  { statements }: SessionPorts,
  link: NodeLink,
  request: Uint8Array,
  start: RequestStart | undefined,
): boolean {
  if (start === undefined || statements?.auto?.prepareRequest(link, request, start) !== true)
    return false;
  link.hasAutoPrepared = true;
  return true;
}
