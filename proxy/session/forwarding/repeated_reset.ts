/**
 * Caches the response to a session reset. Driver pools reset on every release, but under
 * transaction pooling there is usually nothing to reset and the response is always the same.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import type { SessionContext } from "../handler/ports.ts";
import { endOfFrame } from "../protocol/server_frames.ts";
import { isUsualAnswer, READY_SIZE } from "../protocol/usual_answer.ts";

const unlocking = /\bselect\s+(?:pg_catalog\.)?pg_advisory_unlock_all\(\)\s*(?:;|$)/gi;

/** Whether the query only resets session state and always has the same response. */
export function isReset(facts: StatementFacts, sql: string): boolean {
  if (!facts.multiStatement) return discardsAll(facts.statement);
  if (!facts.resetsAll || facts.settingChanges.some(({ to }) => to !== "reset")) return false;
  // Whether the client gets the warning for a ROLLBACK depends on a setting that the text resets.
  if (facts.statement.kind === "transaction") return false;
  return !/\(|plans|show/i.test(sql.replace(unlocking, ""));
}

/** Upper bound for a successful reset response. */
const ANSWER_SIZE_MAX = 1024;

export class RepeatedReset {
  readonly #session: SessionContext;
  #sql = "";
  #answer: Uint8Array | undefined;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /** The cached response. Responses with an error, notice or ParameterStatus are not cached. */
  answerTo(sql: string): Uint8Array | undefined {
    return sql === this.#sql ? this.#answer : undefined;
  }

  /** Captures the next client output as the response to `sql`. */
  listen(sql: string): void {
    const { replies } = this.#session;
    let heard = Buffer.alloc(0);
    this.#sql = sql;
    this.#answer = undefined;
    replies.tap = (bytes) => {
      heard = Buffer.concat([heard, bytes.subarray(0, ANSWER_SIZE_MAX)]);
      const answer = firstAnswerIn(heard);
      if (answer === undefined && heard.length < ANSWER_SIZE_MAX) return;
      replies.tap = undefined;
      if (answer !== undefined && isUsualAnswer(answer)) this.#answer = new Uint8Array(answer);
    };
  }
}

/** The messages up to the first ReadyForQuery; undefined when that has not come. */
function firstAnswerIn(bytes: Uint8Array): Uint8Array | undefined {
  for (let at = 0; at + READY_SIZE <= bytes.length; at = endOfFrame(bytes, at))
    if (bytes[at] === BACKEND.ReadyForQuery) return bytes.subarray(0, at + READY_SIZE);
  return undefined;
}
