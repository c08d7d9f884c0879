/** The search_path with which a transaction calls functions, as far as its statements show it. */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isSafeAscii } from "../../../core/sql/analysis/set_values.ts";
import type { SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import type { AmbiguousTypes } from "../../catalog/compiled_facts.ts";
import type { SessionSettings } from "../../server/session_settings.ts";

/** Undefined if it is computed. */
export type SearchPath = string | undefined;

const DEFAULT_PATH = "public";
const PATHS_MAX = 1000;

export const searchPathOf = ({ values }: SessionSettings): string =>
  values.get("search_path") ?? DEFAULT_PATH;

export const pathChangeOf = ({ settingChanges }: StatementAnalysis): SettingChange | undefined =>
  settingChanges.findLast(({ name }) => name === "search_path");

/** The analysis omits this constant, since it serves all statements that differ only in constants. */
const constantArgument = /.*'search_path'(?:::\w+)?\s*,\s*'([^']*)'(?:::\w+)?\s*,/is;
const setArguments = /^\s*set\s+(?:\w+\s+)?search_path\s*(?:=|to)([^;]*);?\s*$/i;

export function pathAfter(change: SettingChange, sql: string): SearchPath {
  if (change.to !== "value") return DEFAULT_PATH;
  const path = change.isCall
    ? (change.boundValue ?? constantArgument.exec(sql)?.[1])
    : (change.value ?? setArguments.exec(sql)?.[1]?.replaceAll("'", '"'));
  return path !== undefined && isSafeAscii(path) ? path : undefined;
}

export const haveSameTypes = (types: AmbiguousTypes, a: SearchPath, b: SearchPath): boolean =>
  a !== undefined && b !== undefined && types.keyOf(a) === types.keyOf(b);

/** The paths with which a pool's clients have called functions, after setting them in that transaction. */
export class UsedPaths {
  /** Set by the statement that fixed its block. They matter if a connection is chosen before its value is known. */
  readonly early = new PathSet();
  /** Set by a later one. Any transaction block may do so again. */
  readonly late = new PathSet();
}

export class PathSet {
  readonly #paths = new Set<SearchPath>();
  /** A path with the types of all, for `#types`. */
  #common: SearchPath;
  #types: AmbiguousTypes | undefined;

  add(path: SearchPath): void {
    if (this.#paths.has(path)) return;
    this.#paths.add(this.#paths.size < PATHS_MAX ? path : undefined);
    this.#types = undefined;
  }

  haveTypesOf(types: AmbiguousTypes, path: SearchPath): boolean {
    if (this.#paths.size === 0) return true;
    if (this.#types !== types) {
      const [first] = this.#paths;
      const areAlike = this.#paths.values().every((each) => haveSameTypes(types, first, each));
      this.#common = areAlike ? first : undefined;
      this.#types = types;
    }
    return haveSameTypes(types, this.#common, path);
  }
}
