/**
 * The analyzer of SQL and PL/pgSQL source, for functions, triggers and DO blocks. It works on tokens,
 * so it accepts incomplete statements and errs towards reporting too much.
 */
import { CodeTokens, wordSet } from "../syntax/code_tokens.ts";
import { definedTypes, scanObjectCommand, scanSessionObject } from "./code/code_commands.ts";
import { scanName, startsReading } from "./code/code_names.ts";
import { changeSetting, scanSettingCall, scanSettingCommand } from "./code/code_settings.ts";
import { isDateLiteral, isRelativeTimeLiteral } from "./code/date_literals.ts";
import { type ExecutedSql, executedSql } from "./code/dynamic_sql.ts";
import { Findings } from "./code/findings.ts";
import { Budget, isComputed } from "./code/templates.ts";
import { keyOfState, unnamedDblink } from "./code/untracked_state.ts";

export { parserSettings, roleSettings } from "./code/code_settings.ts";
export type { DynamicSql, Likelihood } from "./code/findings.ts";

type Frozen<T> =
  T extends Set<infer Item>
    ? ReadonlySet<Item>
    : T extends Map<infer Key, infer Value>
      ? ReadonlyMap<Key, Value>
      : T;

/** The fields are described in `Findings`. */
export type CodeAnalysis = {
  readonly [Field in Exclude<keyof Findings, "suspect" | `add${string}`>]: Frozen<Findings[Field]>;
};

type Context = {
  readonly found: Findings;
  readonly budget: Budget;
  readonly parameters: string;
  /** How many strings enclose the code. */
  readonly nesting: number;
};

const NESTING_MAX = 4;
const beforeStatement = wordSet("; begin then else loop");
/** These follow a variable, or a column in a CASE expression. */
const afterVariable = wordSet(": = end else when");
const routineTypes = wordSet("function procedure");
const beforeBody = wordSet("as ;");
const roleKeywords = wordSet("current_user current_role session_user user");
const privilegeFunction = /^(?:pg_has_role|has_\w+_privilege|row_security_active)$/;
/** Such a string counts even without EXECUTE, since another function may run it. */
const statementString = new RegExp(
  [
    String.raw`^\s*set\s+(?:(?:session|local)\s+)?(?:[\w."%]+\s*(?:=|to\s)|(?:role|authorization|time\s+zone)\s)`,
    String.raw`^\s*reset\s+(?:all\b|role\b|\w+[._]\w)`,
    String.raw`^\s*(?:create(?:\s+or\s+replace)?|alter)\s+(?:temp|temporary|${[...definedTypes].join("|")})\s+\S`,
    String.raw`\bset_config\s*\(`,
  ].join("|"),
  "i",
);
const queryString = /^\s*(?:select|insert|update|delete|with)\b/i;
const noExecutedSql: ExecutedSql = { templates: new Set(), usedStrings: new Set() };

/**
 * `parameters` is the result of pg_get_function_arguments(). Without it, a number that is passed in
 * and concatenated into dynamic SQL counts as a fragment.
 */
export function analyzeCode(source: string, parameters = ""): CodeAnalysis {
  const found = new Findings();
  scanSource(source, { found, budget: new Budget(source.length), parameters, nesting: 0 });
  if (found.writtenTables.has("pg_settings")) changeSetting(found, undefined, false);
  if (found.readTables.has("pg_settings")) found.readSettings.add(undefined);
  // The usual emulation of an autonomous transaction, which the server cannot verify.
  if (found.calls.has("dblink_disconnect")) found.untrackedState.delete(keyOfState(unnamedDblink));
  if (found.dynamicSql === "statement")
    for (const effect of ["sessionSetting", "parserSetting", "sessionObject"] as const)
      found.suspect(effect);
  const isOpaque = found.dynamicSql === "fragment" || found.dynamicSql === "statement";
  if (isOpaque || found.hasUpsert) addUpserts(found);
  return found;
}

/** The clause is not matched to its statement, so any INSERT may have it. */
function addUpserts(found: Findings): void {
  for (const each of [...found.references.values()])
    if (each.access === "insert") found.addReference({ ...each, access: "update" });
  if (found.computedAccesses.has("insert")) found.computedAccesses.add("update");
}

function scanSource(source: string, context: Context): void {
  scanCode(new CodeTokens(source), context);
  if (!source.includes("\\'")) return;
  // With standard_conforming_strings off, strings end elsewhere.
  context.found.hasInexactName = true;
  scanCode(new CodeTokens(source, false), context);
}

function scanNested(source: string, context: Context): void {
  if (context.nesting < NESTING_MAX)
    scanSource(source, { ...context, parameters: "", nesting: context.nesting + 1 });
  else {
    context.found.addDynamicSql("statement");
    changeSetting(context.found, undefined, false);
  }
}

function scanCode(code: CodeTokens, context: Context): void {
  const { found, budget, parameters } = context;
  const hasExecute = scanTokens(code, context);
  const { templates, usedStrings } = hasExecute
    ? executedSql(code, parameters, budget)
    : noExecutedSql;
  for (const template of templates) {
    found.addDynamicSql("names");
    scanNested(template, context);
  }
  // An unknown statement may be built from any string.
  const isUnknown = found.dynamicSql === "statement" && (hasExecute || context.nesting === 0);
  const strings = [...code.strings(usedStrings)];
  for (const text of strings)
    if (isUnknown || statementString.test(text)) scanString(text, context);
  if (isUnknown && executesVariable(code))
    found.definesObject ||= ![...strings, ...templates].some((text) => queryString.test(text));
}

/**
 * Scans a string that may or may not be executed. It may be the SET clause of an UPDATE, or a
 * pattern whose arguments are constants, so only a visibly custom setting is reason to pin.
 */
function scanString(text: string, context: Context): void {
  const { untrackedState } = context.found;
  const known = untrackedState.size;
  scanNested(text, context);
  if (untrackedState.size === known) return;
  for (const [key, { setting }] of [...untrackedState].slice(known))
    if (setting?.includes(".") === false) untrackedState.delete(key);
}

/** Returns whether the code has an EXECUTE. */
function scanTokens(code: CodeTokens, context: Context): boolean {
  const { found } = context;
  const position = { command: "", isReading: false };
  let hasExecute = false;
  for (let at = 0; at < code.length; at++) {
    const [previous, word] = [code.word(at - 1), code.word(at)];
    position.isReading = word !== ";" && (position.isReading || startsReading(code, at));
    found.hasDateLiteral ||= isDateLiteral(code, at);
    found.hasRelativeTime ||= isRelativeTimeLiteral(code, at);
    scanSessionObject(code, at, found);
    if (code.name(at) === undefined) continue;
    if (at === 0 || beforeStatement.has(previous)) {
      position.command = afterVariable.has(code.word(at + 1)) ? "" : word;
      if (position.command !== "") scanCommand(code, at, found);
      // After THEN or ELSE it is part of a CASE expression.
      if (isComputed(code.name(at) ?? "") && previous !== "then" && previous !== "else")
        found.addDynamicSql("statement");
    }
    // The query of CREATE TABLE AS is not DDL.
    if (word === "select") position.command = word;
    if (previous !== "." || code.name(at - 2) === undefined) scanName(code, at, position, found);
    if (code.word(at + 1) === "(") scanSettingCall(code, at, found);
    if (roleKeywords.has(word) ? previous !== "." : privilegeFunction.test(word))
      found.readSettings.add("role");
    if (word === "cascade" && position.command === "truncate")
      found.computedAccesses.add("truncate");
    found.hasUpsert ||= previous === "do" && word === "update";
    if (word === "do") scanDoBlock(code, at, context);
    if (routineTypes.has(word) && position.command === "create") scanTempRoutine(code, at, context);
    // As in plpy.execute() of other languages.
    if (word === "execute" && previous === "." && code.word(at + 1) === "(")
      found.addDynamicSql("statement");
    hasExecute ||= word === "execute";
  }
  return hasExecute;
}

function scanCommand(code: CodeTokens, at: number, found: Findings): void {
  found.commands.add(code.word(at));
  scanSettingCommand(code, at, found);
  scanObjectCommand(code, at, found);
}

function scanDoBlock(code: CodeTokens, at: number, context: Context): void {
  const body = code.string(at + 1);
  if (body === undefined && code.word(at + 1) !== "language") return;
  const isPlpgsql = code.word(at + 2) !== "language" || code.word(at + 3) === "plpgsql";
  const isVisible = body !== undefined && isPlpgsql && code.isExact(at + 1) && !isComputed(body);
  if (isVisible) scanNested(body, context);
  context.found.addDynamicSql(isVisible ? "names" : "statement");
}

/** No model has temporary functions, so their code counts as run when they are created. */
function scanTempRoutine(code: CodeTokens, at: number, context: Context): void {
  if (code.name(at + 1) !== "pg_temp") return;
  const body = code.string(code.find(beforeBody, at) + 1);
  if (body !== undefined) scanNested(body, context);
}

/** Without INTO or USING, such a statement is rarely a query. Migration helpers run DDL this way. */
function executesVariable(code: CodeTokens): boolean {
  for (let at = 0; at < code.length; at++) {
    const isCommand = code.word(at) === "execute" && beforeStatement.has(code.word(at - 1));
    const isVariable = isCommand && code.string(at + 1) === undefined;
    if (isVariable && code.word(code.lastPart(at + 1) + 1) === ";") return true;
  }
  return false;
}
