/** What a function or a stored expression does itself, without the code that it calls. */
import type { IsolationReason } from "../../core/reports/isolation/isolation.ts";
import type { UntrackedState } from "../../core/sql/analysis/code/untracked_state.ts";
import type { CodeAnalysis } from "../../core/sql/analysis/code_analysis.ts";

/** A setting's name in lowercase; undefined if it is computed. */
export type SettingName = string | undefined;

/** Each probe and inspection reads the custom settings of stored code, up to this number. */
export const SETTINGS_MAX = 200;

export type OwnEffect = {
  readonly reason: IsolationReason;
  /** Whether a probe would be wasted or insufficient. */
  readonly needsFullInspection: boolean;
  /** Whether the source shows the effect, as opposed to not ruling it out. */
  readonly isVisible: boolean;
};

export type CodeProperties = {
  /** Undefined if it leaves no session state. */
  readonly effect: OwnEffect | undefined;
  readonly readSettings: readonly SettingName[];
  /** The custom settings among them for which it can tell an undefined one from an empty one. */
  readonly unguardedSettings: readonly SettingName[];
  /** Both local and session changes. */
  readonly changedSettings: readonly SettingName[];
  readonly sessionSettings: readonly SettingName[];
  /** The settings in the SET clauses of a function. */
  readonly setClauses?: readonly string[];
  readonly untrackedState: readonly UntrackedState[];
  readonly hasDateLiteral: boolean;
  /** Whether it calls currval() or lastval(). */
  readonly readsCurrval: boolean;
  /** Whether it may acquire a session-level advisory lock, as any dynamic fragment may. */
  readonly mayLock: boolean;
  /** Whether it executes a statement or fragment that its source does not show. */
  readonly runsDynamicSql: boolean;
};

export function propertiesOf(code: CodeAnalysis): CodeProperties {
  return {
    effect: effectOf(code),
    readSettings: [...code.readSettings],
    unguardedSettings: [...code.unguardedSettings],
    changedSettings: [...code.changedSettings],
    sessionSettings: [...code.sessionSettings],
    untrackedState: [...code.untrackedState.values()],
    hasDateLiteral: code.hasDateLiteral,
    readsCurrval: code.calls.has("currval") || code.calls.has("lastval"),
    runsDynamicSql: code.dynamicSql === "fragment" || code.dynamicSql === "statement",
    mayLock: code.sessionObject === "likely" || code.dynamicSql === "fragment",
  };
}

function effectOf(code: CodeAnalysis): OwnEffect | undefined {
  const { dynamicSql, sessionSetting, parserSetting, sessionObject, sessionSettings } = code;
  const isVisible =
    [sessionSetting, parserSetting, sessionObject].includes("likely") ||
    code.untrackedState.size > 0;
  const full = (reason: IsolationReason) => ({ reason, needsFullInspection: true, isVisible });
  const probe = (reason: IsolationReason) => ({ reason, needsFullInspection: false, isVisible });
  if (dynamicSql === "statement") return full("dynamic_statement");
  if (!areCustom(sessionSettings)) return full("session_setting");
  if (parserSetting !== "no") return full("parser_setting");
  if (sessionSetting !== "no") return probe("session_setting");
  if (sessionObject !== "no" || code.untrackedState.size > 0) return probe("session_object");
  return dynamicSql === "fragment" ? probe("dynamic_fragment") : undefined;
}

/** Built-in settings may affect parsing or need privileges, which only a full inspection handles. */
export const areCustom = (names: Iterable<SettingName>): boolean =>
  [...names].every((name) => name?.includes(".") === true);

export const mayChangeBuiltin = ({ effect, sessionSettings }: CodeProperties): boolean =>
  effect?.reason === "dynamic_statement" || !areCustom(sessionSettings);
