/** Finds the query ID of an analyzed statement, as the statistics show it. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { fingerprintOf } from "../../core/sql/syntax/fingerprint.ts";

/** A text lives as long as its analysis, which an idle client may keep. */
const TEXT_LENGTH_MAX = 16 * 1024;

export class QueryIds {
  /** The text until the ID is needed, since only a pool with waiting clients asks for it. */
  readonly #entries = new WeakMap<StatementAnalysis, string | { readonly id: string }>();

  add(analysis: StatementAnalysis, text: string): void {
    if (text.length <= TEXT_LENGTH_MAX) this.#entries.set(analysis, text);
  }

  /** Empty for all statements that are too long. */
  of(analysis: StatementAnalysis): string {
    const entry = this.#entries.get(analysis);
    if (typeof entry !== "string") return entry?.id ?? "";
    const { id } = fingerprintOf(entry, true);
    this.#entries.set(analysis, { id });
    return id;
  }
}
