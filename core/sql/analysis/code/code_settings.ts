/** Finds the settings that code reads and changes. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import { type Findings, mayBeCustom, type Setting } from "./findings.ts";
import { isComputed } from "./templates.ts";
import { stateOfSetting } from "./untracked_state.ts";

/** PostgreSQL itself reparses for search_path and role. */
export const parserSettings = wordSet(
  "timezone timezone_abbreviations datestyle intervalstyle lc_monetary xmloption " +
    "array_nulls transform_null_equals standard_conforming_strings client_encoding",
);
export const roleSettings = wordSet("role session_authorization");

/** The settings that SET and SHOW name by keywords. */
const keywordSettings: ReadonlyMap<string, Setting> = new Map([
  ["time", "timezone"],
  ["xml", "xmloption"],
  ["names", "client_encoding"],
  ["schema", "search_path"],
  ["authorization", "session_authorization"],
  ["all", undefined],
]);

/** A string that was not evaluated may be a pattern for format(). */
const constant = (name: string | undefined): Setting =>
  name === undefined || isComputed(name) || name.includes("%") ? undefined : name.toLowerCase();

export function changeSetting(found: Findings, name: Setting, isLocal: boolean): void {
  found.changedSettings.add(name);
  if (!isLocal) {
    found.sessionSettings.add(name);
    found.sessionSetting = "likely";
  } else if (parserSettings.has(name ?? "")) found.parserSetting = "likely";
}

function readSetting(found: Findings, name: Setting, isGuarded: boolean): void {
  found.readSettings.add(name);
  if (!isGuarded && mayBeCustom(name)) found.unguardedSettings.add(name);
}

const guardFunctions = wordSet("nullif coalesce");
const conditionStarts = wordSet("if elsif when where");
const typesWithoutEmptyValue = wordSet("int integer bigint smallint int4 int8 uuid boolean bool");

/**
 * Whether the call of current_setting() at `at` has the same outcome for an undefined and an empty
 * setting: NULLIF or COALESCE makes them equal, both fail a test for a value, or both are an error.
 */
function isGuardedRead(code: CodeTokens, at: number): boolean {
  const close = code.close(at + 1);
  const isMissingOk = code.word(close - 1) === "true";
  if (code.find(argumentEnds, at + 2) === close)
    return code.word(close + 1) === "::" && typesWithoutEmptyValue.has(code.word(close + 2));
  if (!isMissingOk) return false;
  const before = code.word(at - 1) === "." ? at - 3 : at - 1;
  if (code.word(before) === "(" && guardFunctions.has(code.word(before - 1)))
    return code.word(close + 1) === "," && code.string(close + 2) === "";
  if (code.word(close + 1) === "is") {
    const from = code.word(close + 2) === "not" ? close + 4 : close + 3;
    return code.word(from - 1) === "distinct" && Boolean(code.string(from + 1));
  }
  // Under NOT, false would differ from NULL.
  const isCondition = conditionStarts.has(code.word(before));
  return isCondition && code.word(close + 1) === "=" && Boolean(code.string(close + 2));
}

const argumentEnds = wordSet(", )");

/** `start` is the beginning of a computed name, which may show that it is a custom setting. */
const mayBeRole = (name: Setting, start = ""): boolean =>
  name === undefined ? !/^\w+\./.test(start) : roleSettings.has(name);

/** The part of a computed name that precedes its first placeholder. */
const prefixOf = (start = ""): string => (/^[\w.$]*/.exec(start)?.[0] ?? "").toLowerCase();

const trueStrings = wordSet("t true y yes on 1");

/** `at` is the name of any called function. */
export function scanSettingCall(code: CodeTokens, at: number, found: Findings): void {
  const called = code.name(at);
  if (called !== "current_setting" && called !== "set_config") return;
  const first = at + 2;
  const end = code.word(first + 1) === "::" ? first + 3 : first + 1;
  const isLiteral = [",", ")"].includes(code.word(end)) && code.isExact(first);
  const name = isLiteral ? constant(code.string(first)) : undefined;
  if (called === "current_setting") {
    readSetting(found, name, isGuardedRead(code, at));
    return;
  }
  const close = code.close(at + 1);
  const last = code.word(close - 2) === "::" ? close - 3 : close - 1;
  const isTrue =
    code.word(last) === "true" || trueStrings.has(code.string(last)?.toLowerCase() ?? "");
  const isLocal = close < code.length && code.word(last - 1) === "," && isTrue;
  changeSetting(found, name, isLocal);
  if (!isLocal) found.addUntracked(stateOfSetting(name, prefixOf(code.string(first))));
  found.setsRole ||= !isLocal && mayBeRole(name, code.string(first));
}

/** `at` is the first word of any statement. */
export function scanSettingCommand(code: CodeTokens, at: number, found: Findings): void {
  const command = code.word(at);
  if (!["set", "reset", "show"].includes(command) || at + 1 === code.length) return;
  const keyword = (index: number) => (code.word(index + 1) === "." ? "" : code.word(index));
  const scope = keyword(at + 1);
  if (scope === "constraints") return;
  let first = at + 1;
  while (keyword(first) === "local" || keyword(first) === "session") first++;
  const last = code.lastPart(first);
  const parts: string[] = [];
  for (let part = first; part <= last; part += 2) parts.push(code.name(part) ?? "%");
  const written = parts.join(".") + (code.word(last + 1) === "%" ? "%" : "");
  const name = keywordSettings.has(keyword(first))
    ? keywordSettings.get(written)
    : constant(written);
  if (command === "show") {
    if (written === "all") found.readSettings.add(name);
    else readSetting(found, name, false);
    return;
  }
  const isLocal = scope === "local" || scope === "transaction";
  changeSetting(found, name, isLocal);
  if (isLocal && name === undefined && parts.length === 1) found.suspect("parserSetting");
  if (command !== "set" || isLocal) return;
  found.setsRole ||= mayBeRole(name, written);
  found.addUntracked(stateOfSetting(name, prefixOf(written)));
}
