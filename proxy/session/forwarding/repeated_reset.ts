/**
 * The pools of drivers reset a session each time that a program returns it. A client that shares connections mostly has
 * nothing to reset, and any server would answer the same as the last time. So pgpool repeats that answer.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import type { SessionContext } from "../handler/ports.ts";
import { endOfFrame } from "../protocol/server_frames.ts";
import { isUsualAnswer, READY_SIZE } from "../protocol/usual_answer.ts";

const unlocking = /\bselect\s+(?:pg_catalog\.)?pg_advisory_unlock_all\(\)\s*(?:;|$)/gi;

/** Whether the text only undoes what a session may have done, and has the same answer each time. */
export function isReset(facts: StatementFacts, sql: string): boolean {
  if (!facts.multiStatement) return discardsAll(facts.statement);
  if (!facts.resetsAll || facts.settingChanges.some(({ to }) => to !== "reset")) return false;
  // Whether the client gets the warning for a ROLLBACK depends on a setting that the text resets.
  if (facts.statement.kind === "transaction") return false;
  return !/\(|plans|show/i.test(sql.replace(unlocking, ""));
}

/** The usual answer to a reset is shorter. */
const ANSWER_SIZE_MAX = 1024;

export class RepeatedReset {
  readonly #session: SessionContext;
  #sql = "";
  #answer: Uint8Array | undefined;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /** The answer that a server has given to this text, if it had no error, notice or changed parameter. */
  answerTo(sql: string): Uint8Array | undefined {
    return sql === this.#sql ? this.#answer : undefined;
  }

  /** The text was sent, and the next bytes for the client are its answer. */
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
