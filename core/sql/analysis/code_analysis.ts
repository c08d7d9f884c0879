/** Finds what the SQL or PL/pgSQL source of a function or DO block does to the session. */
import { CodeTokens } from "../syntax/code_tokens.ts";

/** `likely`: the source shows the effect. `possible`: it cannot be ruled out, as with dynamic SQL. */
export type Likelihood = "no" | "possible" | "likely";

type Effects = {
  /** Changes a setting beyond the transaction. */
  sessionSetting: Likelihood;
  /** Changes a setting locally that statements prepared in the transaction retain. */
  parserSetting: Likelihood;
  /** Leaves other state, such as a temporary table, an advisory lock or LISTEN. */
  sessionObject: Likelihood;
};

/**
 * What can vary in dynamic SQL. `names`: only table names, column names and quoted values.
 * `fragment`: a part of a query or write, such as a condition. `statement`: anything.
 */
export type DynamicSql = "none" | "names" | "fragment" | "statement";

type Flags = {
  /** The worst case. Unless it is `statement`, the other fields report only what is visible. */
  dynamicSql: DynamicSql;
  /** A computed name can reach the policies or triggers of any relation. */
  readsComputedTable: boolean;
  writesComputedTable: boolean;
  /** Creates, alters or drops a permanent object, which leaves no session state. */
  runsDdl: boolean;
  /** Has a string whose value as a date or time depends on settings or on the clock. */
  hasDateLiteral: boolean;
};

/** A setting's name in lowercase, or undefined if it is computed or stands for all settings. */
type Setting = string | undefined;

/** Names are unqualified. The sets may also contain keywords, columns and variables. */
export type CodeAnalysis = Readonly<Effects & Flags> & {
  readonly calls: ReadonlySet<string>;
  readonly readTables: ReadonlySet<string>;
  readonly writtenTables: ReadonlySet<string>;
  /** Includes `role` for current_user and the like. */
  readonly readSettings: ReadonlySet<Setting>;
  /** Both local and session changes. */
  readonly changedSettings: ReadonlySet<Setting>;
  /** The changes that outlive the transaction. */
  readonly sessionSettings: ReadonlySet<Setting>;
};

type Findings = Effects &
  Flags &
  Record<"calls" | "readTables" | "writtenTables", Set<string>> &
  Record<"readSettings" | "changedSettings" | "sessionSettings", Set<Setting>>;

const wordSet = (words: string): ReadonlySet<string> => new Set(words.split(" "));

/** Includes SET TIME ZONE, XML OPTION and NAMES. PostgreSQL itself reparses for search_path and role. */
export const parserSettings = wordSet(
  "time timezone timezone_abbreviations datestyle intervalstyle lc_monetary xml xmloption " +
    "array_nulls transform_null_equals standard_conforming_strings client_encoding names",
);
const beforeStatement = wordSet("; begin then else loop");
const beforeRelation = wordSet("from join table using copy");
/** TRUNCATE can cascade to the triggers of tables that it does not name. */
const objectCommands = wordSet("create listen load prepare deallocate discard truncate");
const objectFunction = /^(?:setseed|pg_(?:try_)?advisory_lock(?:_shared)?)$/;
/** Such a string counts even without EXECUTE, since another function may run it. */
const settingString =
  /^\s*(?:set\s+(?:(?:session|local)\s+)?(?:[\w."%]+\s*(?:=|to\s)|(?:role|authorization|time\s+zone)\s)|reset\s+(?:all\b|role\b|\w+[._]\w))|\bset_config\s*\(/i;
const ddlCommands = wordSet("create alter drop");
const roleKeywords = wordSet("current_user current_role session_user");
const month = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)";
const dateLiteral = new RegExp(
  String.raw`^\s*(?:\d+[-/.]\d+[-/.]\d|\d+:\d\d|\d{8}|(?:\d+[- ])?${month}[a-z]*[- ]\d|(?:now|today|tomorrow|yesterday)\b)`,
  "i",
);
/** The settings that SET and SHOW name by keywords. */
const keywordSettings: ReadonlyMap<string, Setting> = new Map([
  ["time", "timezone"],
  ["xml", "xmloption"],
  ["names", "client_encoding"],
  ["schema", "search_path"],
  ["authorization", "session_authorization"],
  ["all", undefined],
]);
/** Bounds the time spent on strings within strings. */
const NESTING_MAX = 4;

export function analyzeCode(source: string): CodeAnalysis {
  const found: Findings = {
    sessionSetting: "no",
    parserSetting: "no",
    sessionObject: "no",
    dynamicSql: "none",
    readsComputedTable: false,
    writesComputedTable: false,
    runsDdl: false,
    hasDateLiteral: false,
    readSettings: new Set(),
    changedSettings: new Set(),
    sessionSettings: new Set(),
    calls: new Set(),
    readTables: new Set(),
    writtenTables: new Set(),
  };
  scan(new CodeTokens(source), found, 0);
  // With standard_conforming_strings off, strings end elsewhere.
  if (source.includes("\\'")) scan(new CodeTokens(source, false), found, 0);
  return found;
}

function scan(code: CodeTokens, found: Findings, nesting: number): void {
  let [isDynamic, isReading] = [false, false];
  for (let at = 0; at < code.length; at++) {
    const word = code.word(at);
    isReading = word !== ";" && (isReading || beforeRelation.has(word));
    const name = code.name(at);
    found.hasDateLiteral ||= dateLiteral.test(code.string(at) ?? "");
    if (name === undefined) continue;
    if (roleKeywords.has(word)) found.readSettings.add("role");
    // FROM lists are not parsed, so any later name in the statement may be a relation.
    if (isReading) found.readTables.add(name);
    if (code.word(at + 1) === "(") scanCall(code, at, name, found);
    if (at === 0 || beforeStatement.has(code.word(at - 1))) scanCommand(code, at, found);
    if (mayCreateObject(code, at)) suspect(found, "sessionObject");
    const target = writeTarget(code, at);
    if (target !== undefined) found.writtenTables.add(target);
    isDynamic ||= runsString(code, at);
  }
  if (found.writtenTables.has("pg_settings")) changeSetting(found, undefined, false);
  if (found.readTables.has("pg_settings")) found.readSettings.add(undefined);
  if (isDynamic) {
    suspect(found, "sessionSetting", "parserSetting", "sessionObject");
    found.dynamicSql = "statement";
    found.readsComputedTable = found.writesComputedTable = true;
  }
  for (const text of code.strings()) {
    // As in a search_path.
    if (text.includes("pg_temp")) suspect(found, "sessionObject");
    if (!isDynamic && !settingString.test(text)) continue;
    if (nesting < NESTING_MAX) scan(new CodeTokens(text), found, nesting + 1);
    else found.sessionSetting = "likely";
  }
}

function suspect(found: Findings, ...effects: readonly (keyof Effects)[]): void {
  for (const effect of effects) if (found[effect] === "no") found[effect] = "possible";
}

function changeSetting(found: Findings, name: Setting, isLocal: boolean): void {
  found.changedSettings.add(name);
  if (!isLocal) {
    found.sessionSettings.add(name);
    found.sessionSetting = "likely";
  } else if (parserSettings.has(name ?? "")) found.parserSetting = "likely";
}

/** The setting that the first argument of a call names. */
function settingArgument(code: CodeTokens, at: number): Setting {
  const end = code.word(at + 1) === "::" ? at + 3 : at + 1;
  const name = [",", ")"].includes(code.word(end)) ? code.string(at) : undefined;
  return name?.includes("%") ? undefined : name?.toLowerCase();
}

/** The setting that follows SET, RESET or SHOW. */
function settingAt(code: CodeTokens, from: number): Setting {
  let at = from;
  while (["local", "session"].includes(code.word(at)) && code.word(at + 1) !== ".") at++;
  if (code.word(at + 1) !== "." && keywordSettings.has(code.word(at)))
    return keywordSettings.get(code.word(at));
  const parts = [code.name(at)];
  for (; code.word(at + 1) === "."; at += 2) parts.push(code.name(at + 2));
  const isComputed = parts.includes(undefined) || code.word(at + 1) === "%";
  return isComputed ? undefined : parts.join(".").toLowerCase();
}

function scanCall(code: CodeTokens, at: number, name: string, found: Findings): void {
  found.calls.add(name);
  if (objectFunction.test(name)) found.sessionObject = "likely";
  if (name === "current_setting") found.readSettings.add(settingArgument(code, at + 2));
  if (name !== "set_config") return;
  const close = code.close(at + 1);
  const last = code.word(close - 2) === "::" ? close - 3 : close - 1;
  const isLocal = close < code.length && code.word(last - 1) === "," && code.word(last) === "true";
  changeSetting(found, settingArgument(code, at + 2), isLocal);
}

function scanCommand(code: CodeTokens, at: number, found: Findings): void {
  const [command, next] = [code.word(at), code.word(at + 1)];
  // A variable, or a column in a CASE expression.
  if ([":", "=", "end", "else", "when"].includes(next)) return;
  if (objectCommands.has(command)) suspect(found, "sessionObject");
  found.runsDdl ||= ddlCommands.has(command);
  if (command === "show") found.readSettings.add(settingAt(code, at + 1));
  if ((command !== "set" && command !== "reset") || at + 1 === code.length) return;
  const isLocal =
    ["local", "constraints", "transaction"].includes(next) && code.word(at + 2) !== ".";
  if (next === "local" || !isLocal) changeSetting(found, settingAt(code, at + 1), isLocal);
}

function mayCreateObject(code: CodeTokens, at: number): boolean {
  const [previous, word] = [code.word(at - 1), code.word(at)];
  if (word === "temp" || word === "temporary")
    return ["into", "local", "global", "create"].includes(previous);
  return (previous === "with" && word === "hold") || code.name(at)?.startsWith("pg_temp") === true;
}

function runsString(code: CodeTokens, at: number): boolean {
  if (code.word(at) === "execute") return code.word(at - 1) !== "." || code.word(at + 1) === "(";
  if (code.word(at) !== "do") return false;
  return code.word(at + 1) === "language" || code.string(at + 1) !== undefined;
}

/** The target table, if a write starts at this token. */
function writeTarget(code: CodeTokens, at: number): string | undefined {
  const word = code.word(at);
  let target: number;
  if (word === "update" || word === "copy") target = at + 1;
  else if (word === "insert" || word === "merge" || word === "delete") target = at + 2;
  else return undefined;
  while (["only", "("].includes(code.word(target))) target++;
  while (code.word(target + 1) === ".") target += 2;
  return code.name(target);
}
