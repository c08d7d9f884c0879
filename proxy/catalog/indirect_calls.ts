/**
 * The edges of the call graph for code that runs without a call: that of operators, casts and domains,
 * and functions that are called like a column.
 *
 * `mention:x` stands for SQL that has the operator or type name `x`, and `mention:.f` for `row.f`.
 * `value:t` stands for SQL that has a value of type `t`. It may run the type's casts and operators, but
 * not the checks of a domain.
 */
import { isAscii } from "../../core/wire/encodings.ts";
import { nameKey } from "./catalog_filters.ts";
import type { CodeNode, Dependency } from "./code_nodes.ts";
import type { AttachedCode, BuiltinFunction, TypeUse } from "./objects.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** All SQL mentions this. It stands for implicit casts and comparisons of built-in types. */
export const IMPLICIT = "(implicit)";

/** IN, BETWEEN, CASE and JOIN USING apply these without naming them. */
const comparisons = ["=", "<>", "<", "<=", ">", ">="];

const keywords = new Map(
  Object.entries({
    ...{ "~~": "like", "!~~": "like", "~~*": "ilike", "!~~*": "ilike" },
    ...{ "~": "similar", "!~": "similar", "::": "cast" },
  }),
);

export const mentionOf = (name: string): CodeNode => `mention:${nameKey(name)}`;
export const valueOfType = (type: string): CodeNode => `value:${nameKey(type)}`;

/** The node that runs the code of an operator, cast or domain. */
export function entryOf({ kind, name, ownerType }: AttachedCode): CodeNode {
  if (ownerType !== undefined)
    return kind === "domain" ? mentionOf(ownerType) : valueOfType(ownerType);
  return mentionOf(name === "" || comparisons.includes(name) ? IMPLICIT : name);
}

/** Whether the function may access a table or change the session. */
export const runsUserCode = (each: StoredFunction | BuiltinFunction): boolean =>
  each.volatility === "v" ||
  ("trust" in each && (each.isSecurityDefiner || !(each.isCompiled || each.trust === "pure")));

/** The edges that lead to `entries` from types, relations and the source of functions. */
export function indirectDependencies(
  entries: ReadonlySet<CodeNode>,
  typeUses: readonly TypeUse[],
  functions: readonly StoredFunction[],
): readonly Dependency[] {
  const fields = functions
    .filter(({ takesRow, runsSql }) => takesRow && runsSql)
    .map(({ name, oid }): Dependency => [mentionOf(`.${name}`), `function:${oid}`]);
  const dependencies = [...throughTypes(entries, typeUses), ...fields];
  const mentions = [...entries, ...dependencies.map(([from]) => from)]
    .filter((node) => node.startsWith("mention:"))
    .map((node) => node.slice("mention:".length));
  if (mentions.length === 0) return dependencies;
  const findIn = mentionFinder(new Set(mentions));
  for (const each of functions) {
    if (!each.runsSql || each.isAggregate) continue;
    const node: CodeNode = `function:${each.oid}`;
    for (const name of findIn(each)) dependencies.push([node, mentionOf(name)]);
    if (each.code.dynamicSql !== "none" && /::|\bcast\b/i.test(each.source))
      dependencies.push([node, "any:type"]);
  }
  return dependencies;
}

/** The edges that lead to `entries` from the users of their types. */
export function throughTypes(
  entries: ReadonlySet<CodeNode>,
  typeUses: readonly TypeUse[],
): readonly Dependency[] {
  const usesOf = Map.groupBy(typeUses, ([, , type]) => nameKey(type));
  const dependencies: Dependency[] = [];
  const found = new Set(entries);
  // The loop includes nodes that are added meanwhile.
  for (const node of found) {
    const [, access, type = ""] = /^(mention|value):(.*)/.exec(node) ?? [];
    if (access === undefined) continue;
    const isValue = access === "value";
    const users: CodeNode[] = isValue ? [mentionOf(type)] : [];
    for (const [kind, user] of usesOf.get(type) ?? []) {
      if (kind === "function") users.push(`function:${user}`);
      // A relation's name is also that of its row type.
      else users.push(isValue ? valueOfType(user) : mentionOf(user));
      if (kind === "relation") users.push(`${isValue ? "read" : "write"}:${user}`);
    }
    for (const user of users) {
      dependencies.push([user, node]);
      found.add(user);
    }
  }
  return dependencies;
}

/** The empty `nameKey` stands for all names that are not ASCII. */
const hasName = (source: string, key: string): boolean =>
  key === "" ? !isAscii(source) || /u&"/i.test(source) : source.includes(key);

/** The search is textual, so that it includes dynamic SQL. A column of the same name counts too. */
function mentionFinder(mentions: ReadonlySet<string>): (each: StoredFunction) => readonly string[] {
  const isWord = (name: string) => /^\.?[a-z_][\w$]*$/i.test(name);
  const byWord = Map.groupBy([...mentions].filter(isWord), (name) => name.toLowerCase());
  const others = [...mentions].filter((name) => !isWord(name));
  return ({ source, words }) => [
    ...words.flatMap((word) => byWord.get(word.slice(0, 63)) ?? []),
    ...others.filter(
      (name) =>
        name === IMPLICIT || hasName(source, name) || words.includes(keywords.get(name) ?? ""),
    ),
  ];
}
