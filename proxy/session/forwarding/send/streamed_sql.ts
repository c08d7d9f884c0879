/**
 * Searches a query string that is too long to buffer for DDL and changes of session state, while it streams to the server.
 * The server runs nothing before the last byte, so the analysis is complete before any response.
 */
import {
  analyzeSql,
  type StatementAnalysis,
  withoutDdl,
} from "../../../../core/sql/analysis/analyze.ts";
import { hasDoBlock } from "../../../../core/sql/analysis/unparsed_sql.ts";
import { SqlOutline } from "../../../../core/sql/syntax/outline.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { latin1Text } from "../../../protocol/messages.ts";
import { countGarbage } from "../../../transport/garbage.ts";

const WINDOW_SIZE = 64 * 1024;
/** Windows overlap, so that a statement that crosses a boundary is found. */
const OVERLAP = 4096;

export class StreamedSql {
  /** The analysis of the beginning. Pending responses already refer to it, so it is updated in place. */
  readonly analysis: StatementAnalysis;
  #window = "";
  #hasDoBlock = false;
  #isFirstPiece = true;
  /** Undefined once the result is known. */
  #outline: SqlOutline | undefined = new SqlOutline();

  constructor(analysis: StatementAnalysis) {
    this.analysis = analysis;
  }

  /** Returns the text of the current window if that seems to change session state. */
  scan(bytes: Uint8Array, isLast: boolean): string | undefined {
    const piece = latin1Text(bytes, 0, bytes.length);
    this.#addToOutline(this.#isFirstPiece ? piece.slice(sqlStart(bytes)) : piece);
    this.#isFirstPiece = false;
    this.#window += piece;
    if (this.#window.length < WINDOW_SIZE && !isLast) return undefined;
    this.#hasDoBlock ||= hasDoBlock(this.#window);
    // The prefix keeps the start of the window from counting as the start of a statement.
    const sql = `${this.#hasDoBlock ? "DO $$" : ""}?${this.#window}`;
    countGarbage(3 * sql.length); // the chunks, the window and `sql` are separate strings
    this.#window = this.#window.slice(-OVERLAP);
    const found = analyzeSql(sql, { kind: "not_analysed", multiStatement: true });
    const { stateLevel, stateFlags, nodeSettingScope, mayChangeRole, savepointsWithin } = found;
    if (savepointsWithin !== "none") this.#update({ savepointsWithin });
    if (nodeSettingScope !== "nothing") this.#update({ nodeSettingScope });
    if (mayChangeRole) this.#update({ mayChangeRole });
    if (stateLevel === "nothing") return undefined;
    this.#update({ stateLevel, stateFlags });
    return sql;
  }

  /** A bulk INSERT must not cause a catalog scan. */
  #addToOutline(piece: string): void {
    if (this.#outline === undefined) return;
    const end = piece.indexOf("\0");
    const isLast = end >= 0;
    const outline = this.#outline.add(isLast ? piece.slice(0, end) : piece, isLast);
    const mayRunDdl = !outline.hasOnlyQueries || outline.isAmbiguous;
    if (isLast && !mayRunDdl) this.#update(withoutDdl);
    if (isLast || mayRunDdl) this.#outline = undefined;
  }

  #update(found: Partial<StatementAnalysis>): void {
    Object.assign(this.analysis, found);
  }
}

const sqlStart = (message: Uint8Array): number =>
  message[0] === FRONTEND.Parse ? message.indexOf(0, HEADER_SIZE) + 1 : HEADER_SIZE;
