/**
 * Caches the response to a session reset. Driver pools reset on every release, but under
 * transaction pooling there is usually nothing to reset and the response is always the same.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { BACKEND } from "../../../../core/wire/codes.ts";
import { endOfFrame } from "../../../protocol/server_frames.ts";
import { isSuccessResponse, READY_SIZE } from "../../../protocol/success_response.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type ResetCacheContext = Pick<SessionCore, "responses">;

const unlockAllPattern = /\bselect\s+(?:pg_catalog\.)?pg_advisory_unlock_all\(\)\s*(?:;|$)/gi;

/** Whether the query only resets session state and always has the same response. */
export function isReset(analysis: StatementAnalysis, sql: string): boolean {
  if (!analysis.multiStatement) return discardsAll(analysis.statement);
  if (!analysis.resetsAll || analysis.settingChanges.some(({ to }) => to !== "reset")) return false;
  // Whether the client gets the warning for a ROLLBACK depends on a setting that the text resets.
  if (analysis.statement.kind === "transaction") return false;
  return !/\(|plans|show/i.test(sql.replace(unlockAllPattern, ""));
}

/** Upper bound for a successful reset response. */
const RESPONSE_SIZE_MAX = 1024;

export class ResetCache {
  readonly #session: ResetCacheContext;
  #sql = "";
  #response: Uint8Array | undefined;

  constructor(session: ResetCacheContext) {
    this.#session = session;
  }

  /** The cached response. Responses with an error, notice or ParameterStatus are not cached. */
  responseTo(sql: string): Uint8Array | undefined {
    return sql === this.#sql ? this.#response : undefined;
  }

  /** Captures the next client output as the response to `sql`. */
  capture(sql: string): void {
    const { responses } = this.#session;
    let received = Buffer.alloc(0);
    this.#sql = sql;
    this.#response = undefined;
    responses.tap = (bytes) => {
      received = Buffer.concat([received, bytes.subarray(0, RESPONSE_SIZE_MAX)]);
      const response = firstResponseIn(received);
      if (response === undefined && received.length < RESPONSE_SIZE_MAX) return;
      responses.tap = undefined;
      if (response !== undefined && isSuccessResponse(response))
        this.#response = new Uint8Array(response);
    };
  }
}

/** The messages up to the first ReadyForQuery; undefined when that has not come. */
function firstResponseIn(bytes: Uint8Array): Uint8Array | undefined {
  for (let at = 0; at + READY_SIZE <= bytes.length; at = endOfFrame(bytes, at))
    if (bytes[at] === BACKEND.ReadyForQuery) return bytes.subarray(0, at + READY_SIZE);
  return undefined;
}
