/** Finds the statements in code that create session objects or change the schema. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import type { Findings } from "./findings.ts";
import { isComputed, TEXT } from "./templates.ts";
import {
  loadedLibrary,
  namedDblink,
  opensDblink,
  preparedStatement,
  stateOfCall,
  unnamedDblink,
} from "./untracked_state.ts";

const sessionCommands = wordSet("listen load prepare deallocate discard");
const lockFunction = /^pg_(?:try_)?advisory_lock(?:_shared)?$/;
const argumentEnd = wordSet(", )");
const modifiers = wordSet("or replace unique unlogged foreign materialized recursive constraint");
const temporaryWords = wordSet("temp temporary local global");
/** Any code that these run is named in the statement. That of a new function or extension is not. */
const passiveTypes = wordSet(
  "table index view sequence schema trigger policy type statistics role",
);
/** Indexes and DROP are omitted: they are common in functions, and leave cached entries safe. */
export const definedTypes = wordSet(
  "table view trigger rule function procedure routine aggregate operator cast domain schema extension",
);
/** After `INTO temp`, these show that it is a variable or a table. */
const afterTarget = wordSet("from values select default using where as set");

/** `at` is the first word of any statement. */
export function scanObjectCommand(code: CodeTokens, at: number, found: Findings): void {
  const command = code.word(at);
  if (sessionCommands.has(command)) found.suspect("sessionObject");
  if (command === "load" && isString(code, at + 1)) found.addUntracked(loadedLibrary);
  if (command === "prepare" && code.name(at + 1) && ["as", "("].includes(code.word(at + 2)))
    found.addUntracked(preparedStatement);
  found.runsDdl ||= command === "alter" || command === "drop";
  if (command !== "create" && command !== "alter") return;
  let typeAt = at + 1;
  while (modifiers.has(code.word(typeAt))) typeAt++;
  const type = code.word(typeAt);
  const isUnknown = type === "%" || isComputed(code.name(typeAt) ?? "");
  found.definesObject ||= isUnknown || definedTypes.has(type);
  if (command === "alter") return;
  found.createsTrigger ||= type === "trigger";
  if (isUnknown) found.addDynamicSql("statement");
  if (!passiveTypes.has(type)) found.suspect("sessionObject");
  found.runsDdl ||= !temporaryWords.has(type);
  if (["table", "view", "sequence", "type"].includes(type) && mayBeInTempSchema(code, typeAt + 1))
    found.addDynamicSql("fragment");
}

/** Unknown text in dynamic SQL may be a quoted string. */
const isString = (code: CodeTokens, at: number): boolean =>
  code.string(at) !== undefined || code.word(at) === TEXT;

/** A computed schema may be pg_temp, except for a partition, which is as permanent as its parent. */
function mayBeInTempSchema(code: CodeTokens, from: number): boolean {
  const at = code.word(from) === "if" ? from + 3 : from;
  const last = code.lastPart(at);
  if (code.word(last + 1) === "partition") return false;
  return last > at ? isComputed(code.name(at)?.charAt(0) ?? "") : code.word(at) === TEXT;
}

/** `at` is any token. */
export function scanSessionObject(code: CodeTokens, at: number, found: Findings): void {
  if (createsTemporary(code, at)) {
    found.createsTemporary = true;
    found.suspect("sessionObject");
  }
  if (code.word(at) === "hold" && code.word(at - 1) === "with") found.suspect("sessionObject");
  const called = code.word(at + 1) === "(" ? code.name(at) : undefined;
  if (called === undefined) return;
  if (called === "setseed" || lockFunction.test(called)) found.sessionObject = "likely";
  found.addUntracked(stateOfCall(called));
  if (!opensDblink(called)) return;
  const hasName = code.word(code.find(argumentEnd, at + 2)) === ",";
  found.addUntracked(hasName ? namedDblink : unnamedDblink);
}

function createsTemporary(code: CodeTokens, at: number): boolean {
  const [previous, word] = [code.word(at - 1), code.word(at)];
  // In a string it may be part of a search_path.
  if (word !== "temp" && word !== "temporary")
    return (code.name(at) ?? code.string(at))?.includes("pg_temp") === true;
  if (previous === "into")
    return code.name(at + 1) !== undefined && !afterTarget.has(code.word(at + 1));
  return ["create", "replace", "local", "global"].includes(previous);
}
