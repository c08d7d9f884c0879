/** What a transaction block must repeat on another connection: its BEGIN, local settings and savepoints. */

import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";
import { parseOf, runMessagesOf } from "../protocol/internal_messages.ts";
import { concatenated } from "../protocol/partial_frame.ts";
import type { PendingResponse } from "../protocol/pending_response.ts";
import type { StatementText } from "../protocol/statement_text.ts";

/** A block with more is fixed to the primary. */
const ENTRIES_MAX = 16;
const SIZE_MAX = 32 * 1024;

const DATABASE_ENCODING = "pg_catalog.getdatabaseencoding()";

/** `messages` are a Parse, Bind and Execute of the unnamed statement. */
export type LogEntry = StatementText & { readonly messages: Uint8Array };

/** The Bind and Execute of the unnamed statement. */
export const runUnnamed = Buffer.concat(runMessagesOf(""));
export const runMessages = (sql: string) => concatenated([parseOf("", sql), runUnnamed]);

export class BlockLog {
  /** Its SQL is ASCII, so it has the same bytes in every client encoding. */
  readonly begin: StatementText;
  readonly entries: LogEntry[] = [];
  /** Whether it may have a setting that only a commit on the primary completes. */
  needsPrimary = false;
  /** Includes statements that are pending or have failed. */
  #count = 0;
  #size = 0;
  hasSavepoint = false;
  hasComputedSettings = false;
  /** Local settings whose values only the block's server knows, and whether their statement had no row. */
  #computed: Map<string, boolean> | undefined;

  constructor(begin: StatementText) {
    this.begin = begin;
  }

  /** The client's BEGIN, in the format of an entry. */
  get beginMessages(): Uint8Array {
    return runMessages(this.begin.sql);
  }

  hasRoom(size: number): boolean {
    return this.#count < ENTRIES_MAX && this.#size + size <= SIZE_MAX;
  }

  /** Call when the statement is sent. It is logged once it has succeeded. */
  expect(
    entry: LogEntry,
    pending: PendingResponse,
    { isComputed, onNoRows }: { readonly isComputed: boolean; onNoRows(): void },
  ): void {
    this.#count++;
    this.#size += entry.messages.length;
    const { analysis } = entry;
    this.hasSavepoint ||= analysis.statement.kind === "transaction";
    this.hasComputedSettings ||= isComputed;
    pending.onSuccess = ({ hasNoRows }) => {
      if (!isComputed) this.entries.push(entry);
      else this.#addComputed(analysis, hasNoRows);
      if (isComputed && hasNoRows) onNoRows();
    };
  }

  #addComputed({ settingChanges }: StatementAnalysis, hasNoRows: boolean): void {
    this.#computed ??= new Map();
    for (const { name = "" } of settingChanges)
      this.#computed.set(name, hasNoRows && this.#computed.get(name) !== false);
  }

  /** Expressions for the values of the computed settings, in a form that every encoding keeps. */
  get computedValuesSql(): readonly string[] {
    return [...(this.#computed ?? [])].map(([name]) => {
      const value = `pg_catalog.current_setting('${name}', true)`;
      return `pg_catalog.encode(pg_catalog.convert_to(${value}, ${DATABASE_ENCODING}), 'hex')`;
    });
  }

  /** Logs the results of `computedValuesSql` as settings that a replay makes. */
  logComputedValues(
    values: readonly (string | null)[],
    analyze: (sql: string) => StatementAnalysis,
  ): void {
    for (const [index, [name, hadNoRows]] of [...(this.#computed ?? [])].entries()) {
      const hex = values[index];
      // Without a row, an empty value is what another client has left on the connection.
      if (typeof hex !== "string" || (hadNoRows && hex === "")) continue;
      const value = `pg_catalog.convert_from(pg_catalog.decode('${hex}', 'hex'), ${DATABASE_ENCODING})`;
      const sql = `SELECT pg_catalog.set_config('${name}', ${value}, true)`;
      this.entries.push({ sql, analysis: analyze(sql), messages: runMessages(sql) });
    }
    this.#computed = undefined;
  }
}
