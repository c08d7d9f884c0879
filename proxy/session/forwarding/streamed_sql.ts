/**
 * Searches a query string that is too long to buffer for changes of session state, while it streams to the server.
 * The server runs nothing before the last byte, so the analysis is complete before any response.
 */
import { factsOf, type StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { hasDoBlock } from "../../../core/sql/analysis/unparsed_texts.ts";
import { byteText } from "../protocol/messages.ts";

const WINDOW_SIZE = 64 * 1024;
/** Windows overlap, so that a statement that crosses a boundary is found. */
const OVERLAP = 4096;

export class StreamedSql {
  /** The analysis of the beginning. Pending responses already refer to it, so it is updated in place. */
  readonly facts: StatementFacts;
  #window = "";
  #hasDoBlock = false;

  constructor(facts: StatementFacts) {
    this.facts = facts;
  }

  /** Returns the text of the current window if that seems to change session state. */
  scan(bytes: Uint8Array, isLast: boolean): string | undefined {
    this.#window += byteText(bytes, 0, bytes.length);
    if (this.#window.length < WINDOW_SIZE && !isLast) return undefined;
    this.#hasDoBlock ||= hasDoBlock(this.#window);
    // The prefix keeps the start of the window from counting as the start of a statement.
    const sql = `${this.#hasDoBlock ? "DO $$" : ""}…${this.#window}`;
    this.#window = this.#window.slice(-OVERLAP);
    const found = factsOf(sql, { kind: "not_analysed", multiStatement: true });
    const { leaves, holdings, setsHere, hidesRole, savepointsWithin } = found;
    if (savepointsWithin !== "none") this.#update({ savepointsWithin });
    if (setsHere !== "nothing") this.#update({ setsHere });
    if (hidesRole) this.#update({ hidesRole });
    if (leaves === "nothing") return undefined;
    this.#update({ leaves, holdings });
    return sql;
  }

  #update(found: Partial<StatementFacts>): void {
    Object.assign(this.facts, found);
  }
}
