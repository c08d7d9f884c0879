/** Parses the conditions that EXPLAIN VERBOSE prints, which parenthesize every operation. */
import { tokensOf } from "../syntax/tokens.ts";

/** A token, or the contents of parentheses or brackets. */
type Term = string | Terms;
type Terms = readonly Term[];

/** One operand of a top-level AND. `key` is a column or expression, as `normalizeKey` returns it. */
export type Condition = {
  readonly key: string;
  /** The key without its cast, as in `(code)::text` for a varchar column. */
  readonly uncastKey: string;
} & (
  | { readonly kind: "equal"; readonly values: number }
  /** `= ANY ($1)`, with any number of values. */
  | { readonly kind: "array_parameter" | "null" | "range" | "other" }
);

function parseTerms(text: string): Terms {
  const parents: Term[][] = [];
  let terms: Term[] = [];
  for (const { from, to } of tokensOf(text)) {
    const token = text.slice(from, to);
    if (token === "(" || token === "[") {
      const inner: Term[] = [];
      terms.push(inner);
      parents.push(terms);
      terms = inner;
    } else if (token === ")" || token === "]") terms = parents.pop() ?? terms;
    else terms.push(token);
  }
  return parents[0] ?? terms;
}

const isGroup = (term: Term | undefined): term is Terms => typeof term === "object";
const isOperator = (term: Term | undefined): boolean =>
  typeof term === "string" && /^[-+*/<>=~!@#%^&|`?]$/.test(term);

const unwrap = (terms: Terms): Terms =>
  terms.length === 1 && isGroup(terms[0]) ? unwrap(terms[0]) : terms;
const uncast = (terms: Terms): Terms =>
  terms[1] === "::" ? uncast(unwrap(terms.slice(0, 1))) : terms;

function split(terms: Terms, separator: string): readonly Terms[] {
  const parts: Term[][] = [[]];
  for (const term of terms) {
    if (term === separator) parts.push([]);
    else parts.at(-1)?.push(term);
  }
  return parts;
}

const conjuncts = (terms: Terms): readonly Terms[] =>
  terms.includes("AND") ? split(terms, "AND").map(unwrap).flatMap(conjuncts) : [terms];

/** Omits qualifiers and quotes, which differ between EXPLAIN and the catalogs. */
const keyOf = (terms: Terms): string =>
  terms
    .filter((term, at) => term !== "." && terms[at + 1] !== ".")
    .map((term) => (isGroup(term) ? `(${keyOf(term)})` : unquote(term)))
    .join(" ");

const unquote = (token: string): string =>
  token.startsWith('"') ? token.slice(1, -1).replaceAll('""', '"') : token;

/** Converts the result of pg_get_indexdef for one column. A plain column becomes its name. */
export const normalizeKey = (definition: string): string => keyOf(unwrap(parseTerms(definition)));

const keysOf = (terms: Terms) => ({ key: keyOf(unwrap(terms)), uncastKey: keyOf(uncast(terms)) });

function comparisonOf(terms: Terms) {
  const from = terms.findIndex(isOperator);
  if (from < 0) return undefined;
  let to = from;
  while (isOperator(terms[to])) to++;
  const operator = terms.slice(from, to).join("");
  return { left: terms.slice(0, from), operator, right: terms.slice(to) };
}

function equality(left: Terms, right: Terms): Condition {
  const keys = keysOf(left);
  if (right[0] === "ALL") return { ...keys, kind: "other" };
  if (right[0] !== "ANY") return { ...keys, kind: "equal", values: 1 };
  const [array, elements] = uncast(unwrap(right.slice(1)));
  if (array === "ARRAY" && isGroup(elements) && elements[0] !== "SubPlan")
    return { ...keys, kind: "equal", values: split(elements, ",").length };
  if (typeof array !== "string") return { ...keys, kind: "other" };
  if (array.startsWith("'")) return { ...keys, kind: "equal", values: array.split(",").length };
  return { ...keys, kind: array.startsWith("$") ? "array_parameter" : "other" };
}

function indexCondition(terms: Terms): Condition {
  const comparison = comparisonOf(terms);
  if (comparison === undefined) {
    const [operand = terms, test] = split(terms, "IS");
    const kind = test === undefined ? "other" : test[0] === "NOT" ? "range" : "null";
    return { ...keysOf(operand), kind };
  }
  const { left, operator, right } = comparison;
  if (operator === "=") return equality(left, right);
  // A row comparison, as in keyset pagination, starts the scan at its first column.
  const [first = left] = left[0] === "ROW" ? split(unwrap(left.slice(1)), ",") : [];
  const isRange = /^[<>]=?$/.test(operator) && right[0] !== "ANY";
  return { ...keysOf(first), kind: isRange ? "range" : "other" };
}

/** In an Index Cond, the index key is always the left operand. */
export const indexConditions = (text: string | undefined): readonly Condition[] =>
  text === undefined ? [] : conjuncts(unwrap(parseTerms(text))).map(indexCondition);

/** Whether the expression can differ between the rows of `alias`. */
const variesByRow = (terms: Terms, alias: string): boolean =>
  terms.some((term, at) =>
    isGroup(term)
      ? variesByRow(term, alias)
      : term === "SubPlan" || (terms[at + 1] === "." && unquote(term) === alias),
  );

/** The equality conditions of a Filter on the table `alias`. Other conditions are omitted. */
export function filterConditions(text: string | undefined, alias: string): readonly Condition[] {
  return conjuncts(unwrap(parseTerms(text ?? ""))).flatMap((terms) => {
    const comparison = comparisonOf(terms);
    if (comparison?.operator !== "=") return [];
    const { left, right } = comparison;
    const [key, value] = variesByRow(left, alias) ? [left, right] : [right, left];
    if (!variesByRow(key, alias) || variesByRow(value, alias)) return [];
    const condition = equality(key, value);
    // Other casts, such as timestamp to date, map many values to one.
    return key.at(-1) === "text" ? condition : { ...condition, uncastKey: condition.key };
  });
}
