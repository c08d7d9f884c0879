/**
 * Learns, by a transaction's first statement, which custom settings it defines before anything reads
 * them. Such a transaction can use a connection that has them, even if its client is new. Otherwise
 * each short-lived client would use up a connection.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SettingName } from "../../catalog/code_properties.ts";

/** Statements that assign different values have different analyses, so their names are the key. */
export type Opening = StatementAnalysis | string;

/** A series of settings rarely varies. What follows a query may depend on its result. */
const OBSERVATIONS_MIN = { afterSetting: 3, afterQuery: 100 };
const OPENINGS_MAX = 5000;

export const openingOf = (analysis: StatementAnalysis): Opening =>
  analysis.settingChanges.length === 0 || analysis.settingChanges.some(isUnnamed)
    ? analysis
    : analysis.settingChanges.map(nameOf).join();

type Named = { readonly name: SettingName };
const nameOf = ({ name }: Named): SettingName => name;
const isUnnamed = ({ name }: Named): boolean => name === undefined;

export class SettingForecast {
  /** How often each setting was defined first. Negative once it was read first. */
  readonly #counts = new Map<Opening, Map<SettingName, number>>();

  definesFirst(opening: Opening, name: SettingName): boolean {
    const isSetting = typeof opening === "string" || opening.settingChanges.length > 0;
    const count = this.#counts.get(opening)?.get(name) ?? 0;
    return count >= OBSERVATIONS_MIN[isSetting ? "afterSetting" : "afterQuery"];
  }

  onDefined(opening: Opening, name: SettingName): void {
    const counts = this.#countsOf(opening);
    counts.set(name, (counts.get(name) ?? 0) + 1);
  }

  onReadUndefined(opening: Opening, name: SettingName): void {
    this.#countsOf(opening).set(name, Number.NEGATIVE_INFINITY);
  }

  #countsOf(opening: Opening): Map<SettingName, number> {
    let counts = this.#counts.get(opening);
    if (counts === undefined) {
      if (this.#counts.size >= OPENINGS_MAX) this.#counts.clear();
      counts = new Map();
      this.#counts.set(opening, counts);
    }
    return counts;
  }
}
