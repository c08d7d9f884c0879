/**
 * Groups analyses by the ID that the statistics show. Statements with other list lengths, and those
 * whose analysis depends on constants, have separate analyses but stall alike.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { fingerprintOf } from "../../core/sql/syntax/fingerprint.ts";
import { GenerationalCache } from "../util/generational_cache.ts";

/** A text lives as long as its analysis, which an idle client may keep. */
const TEXT_LENGTH_MAX = 16 * 1024;
const KINDS_MAX = 2048;

export class StatementKinds {
  /** The text until the kind is needed, since only a pool with waiting clients asks for it. */
  readonly #entries = new WeakMap<StatementAnalysis, string | StatementAnalysis>();
  readonly #byId = new GenerationalCache<StatementAnalysis>({ countMax: KINDS_MAX });

  add(analysis: StatementAnalysis, text: string): void {
    if (text.length <= TEXT_LENGTH_MAX) this.#entries.set(analysis, text);
  }

  /** The same analysis for all statements with one ID. Without a text, it is a kind of its own. */
  kindOf(analysis: StatementAnalysis): StatementAnalysis {
    const entry = this.#entries.get(analysis) ?? analysis;
    if (typeof entry !== "string") return entry;
    const { id } = fingerprintOf(entry, true);
    const kind = this.#byId.get(id) ?? analysis;
    this.#byId.set(id, kind);
    this.#entries.set(analysis, kind);
    return kind;
  }
}
