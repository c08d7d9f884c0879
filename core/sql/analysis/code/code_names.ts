/** Finds the functions and tables that code names, and what a computed name can stand for. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import { qualifiedName } from "../../syntax/parse_tree.ts";
import type { Findings } from "./findings.ts";
import { type Access, rowEvents, type WriteEvent } from "./references.ts";
import { isComputed, TEXT } from "./templates.ts";

/** Where a name is in its statement. */
export type Position = {
  /** The first word of the statement. */
  readonly command: string;
  /** FROM lists are not parsed, so any name after the first may be a relation. */
  readonly isReading: boolean;
};

const readKeywords = wordSet("from join table using copy");
const ddlCommands = wordSet("create alter drop truncate lock analyze vacuum refresh grant revoke");
/** In DDL, an object's name follows. */
const ddlKeywords = wordSet(
  "table index view sequence schema trigger constraint column exists on of to partition references " +
    "like inherit inherits truncate lock analyze concurrently",
);
const lockOptions = wordSet("of skip nowait limit");
/** Keywords that can precede a parenthesis without being a call. */
const nonCallKeywords = wordSet(
  "if elsif elseif while when then else case return and or not in any some all as is row values " +
    "conflict returning set by where on between like ilike coalesce nullif cast select perform " +
    "numeric decimal varchar char varying exists from using",
);

export const startsReading = (code: CodeTokens, at: number): boolean =>
  readKeywords.has(code.word(at)) && (code.word(at) !== "from" || code.word(at - 1) !== "distinct");

/** Scans the qualified name that starts at `from`. */
export function scanName(
  code: CodeTokens,
  from: number,
  position: Position,
  found: Findings,
): void {
  const last = code.lastPart(from);
  const name = code.name(last);
  const isField = code.word(from - 1) === ".";
  found.selectsField ||= isField || (last > from && code.word(from) !== "pg_catalog");
  if (name === undefined) return;
  const role = roleOf(code, from, position);
  const isCall = code.word(last + 1) === "(" && (role === undefined || role === "read");
  for (let at = from; at <= last; at += 2) {
    // After FROM, text can also be a function call or a subquery.
    const isObject = role === "write" || role === "object";
    const isName = code.word(at) === TEXT && (isObject || isField || last > from);
    if (!isName && hasFreeText(code.word(at))) found.addDynamicSql("fragment");
  }
  const accesses: Access[] = role === "write" ? [...eventsOf(code, from, position)] : [];
  if (isCall) accesses.push("call");
  if (position.isReading && (!isComputed(name) || mayBeRelation(code, from))) accesses.push("read");
  if (isComputed(name)) {
    if (isCall) found.addDynamicSql("fragment");
    // The text after CALL may include the arguments.
    else if (code.word(from - 1) === "call") accesses.push("call");
    for (const access of accesses) found.computedAccesses.add(access);
    return;
  }
  const schema = last > from ? code.name(last - 2) : undefined;
  const qualified = qualifiedName(schema, name);
  const isKnownSchema = schema !== undefined && !isComputed(schema) && !schema.includes("\\");
  for (const access of accesses)
    found.addReference({
      access,
      schema: isKnownSchema ? schema : undefined,
      name: withoutEscapes(name),
    });
  if (position.isReading) found.readTables.add(name);
  if (role === "write") {
    found.writtenTables.add(name);
    found.qualifiedWrites.set(qualified.key, qualified);
  }
  if (isCall) found.calls.add(name);
  if (isCall && !(last === from && nonCallKeywords.has(code.word(from))))
    found.qualifiedCalls.set(qualified.key, qualified);
  if (isCall || position.isReading || role === "write")
    found.hasInexactName ||= !code.isExact(last) || (last > from && !code.isExact(last - 2));
}

/** Unicode escapes are not decoded, so the rest of the name fails `isComparableName`. */
const withoutEscapes = (name: string): string => name.replace(/\\.*/s, "\ufffd");

/** Unknown text is part of a name if an underscore joins it to one. After another letter it may start a clause. */
const freeText = new RegExp(`(?<![_${TEXT}])${TEXT}+(?![_${TEXT}])`);
const hasFreeText = (word: string): boolean => word.includes(TEXT) && freeText.test(word);

/** The index of the keyword before a relation, which may be written as ONLY (name). */
function keywordBefore(code: CodeTokens, from: number): number {
  if (code.word(from - 1) === "only") return from - 2;
  return code.word(from - 1) === "(" && code.word(from - 2) === "only" ? from - 3 : from - 1;
}

/** Undefined unless the grammar requires an object's name here, or a function's after FROM. */
function roleOf(
  code: CodeTokens,
  from: number,
  { command }: Position,
): "read" | "write" | "object" | undefined {
  if (code.word(from) === "only") return undefined;
  const at = keywordBefore(code, from);
  const [before, keyword] = [code.word(at - 1), code.word(at)];
  if (before === ".") return undefined;
  // The target of these cannot end the statement.
  const isFollowed = !["", ";"].includes(code.word(from + 1)) || code.name(from + 1) !== undefined;
  if (keyword === "into" && (before === "insert" || before === "merge"))
    return isFollowed ? "write" : undefined;
  if (keyword === "update" || keyword === "copy") {
    const isClause = before === "do" || (before === "then" && code.word(from) === "set");
    const isLock = ["for", "key"].includes(before) && lockOptions.has(code.word(from));
    return isFollowed && !isClause && !isLock ? "write" : undefined;
  }
  if (keyword === "from" && before === "delete") return "write";
  if (command === "truncate" && ["truncate", "table", ","].includes(keyword))
    return code.word(from) === "table" ? undefined : "write";
  if (ddlCommands.has(command) && ddlKeywords.has(keyword)) return "object";
  if (ddlCommands.has(command) && keyword === "(" && ddlKeywords.has(before)) return "object";
  return keyword !== "using" && startsReading(code, at) ? "read" : undefined;
}

/** `from` is the target of a write. */
function eventsOf(code: CodeTokens, from: number, { command }: Position): readonly WriteEvent[] {
  const at = keywordBefore(code, from);
  const [before, keyword] = [code.word(at - 1), code.word(at)];
  if (command === "truncate") return ["truncate"];
  if (keyword === "update") return ["update"];
  if (keyword === "copy" || before === "insert") return ["insert"];
  return before === "delete" ? ["delete"] : rowEvents;
}

function mayBeRelation(code: CodeTokens, from: number): boolean {
  let at = from - 1;
  while (code.word(at) === "(" || code.word(at) === "only") at--;
  return code.word(at) === "," || startsReading(code, at);
}
