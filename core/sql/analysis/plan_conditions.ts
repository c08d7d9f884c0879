/** Parses the conditions that EXPLAIN prints, which parenthesize every operation. */
import { tokensOf } from "../syntax/tokens.ts";

/** A token, or the contents of parentheses or brackets. */
type Term = string | Terms;
type Terms = readonly Term[];

/** One operand of a top-level AND. */
export type Condition = {
  /** The left operand, without qualifiers and casts. In an Index Cond, that is the index key. */
  readonly key: string;
  readonly isOnColumn: boolean;
  /** Includes `= ANY` and `IS NULL`. */
  readonly isEquality: boolean;
  /** The parameter in `column = $1`. For a list, its first one. */
  readonly parameter: { readonly number: number; readonly isArray: boolean } | undefined;
  /** Whether the planner would use a value that can differ between executions. */
  readonly isVariable: boolean;
  /** The qualified columns that it refers to, without their qualifiers. */
  readonly columns: readonly string[];
};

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
const matches = (term: Term | undefined, pattern: RegExp): term is string =>
  typeof term === "string" && pattern.test(term);
const isOperator = (term: Term | undefined): boolean => matches(term, /^[-+*/<>=~!@#%^&|`?]$/);
const parameterName = /^\$\d/;
/** EXPLAIN prints keywords in uppercase, and quotes names that have such letters. */
const identifier = /^[a-z_"]/;

const unwrap = (terms: Terms): Terms =>
  terms.length === 1 && isGroup(terms[0]) ? unwrap(terms[0]) : terms;
const uncast = (terms: Terms): Terms =>
  terms[1] === "::" ? uncast(unwrap(terms.slice(0, 1))) : terms;
const unqualified = (terms: Terms): Terms =>
  terms.filter((term, at) => term !== "." && terms[at + 1] !== ".");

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

const unquote = (token: string): string =>
  token.startsWith('"') ? token.slice(1, -1).replaceAll('""', '"') : token;

const keyOf = (terms: Terms): string =>
  unqualified(terms)
    .map((term) => (isGroup(term) ? `(${keyOf(term)})` : unquote(term)))
    .join(" ");

/** The planner evaluates STABLE functions, such as now() and current_setting(), for its estimates. */
const isVariable = (terms: Terms): boolean =>
  terms.some((term, at) =>
    isGroup(term)
      ? isVariable(term)
      : /^(?:\$\d|CURRENT_|LOCALTIME|SESSION_USER$|USER$)/.test(term) ||
        (identifier.test(term) && terms[at - 1] !== "::" && hasNoColumn(terms[at + 1])),
  );

const hasNoColumn = (term: Term | undefined): boolean =>
  isGroup(term) && columnsIn(term).length === 0;

const columnsIn = (terms: Terms): readonly string[] =>
  terms.flatMap((term, at) => {
    if (isGroup(term)) return columnsIn(term);
    return terms[at - 1] === "." && terms[at - 3] !== "::" ? unquote(term) : [];
  });

function parameterOf(operand: Terms): Condition["parameter"] {
  const isAny = operand[0] === "ANY";
  const [first, elements] = uncast(unwrap(operand.slice(isAny ? 1 : 0)));
  if (first === "ARRAY" && isGroup(elements))
    return split(elements, ",").map(parameterOf).find(Boolean);
  const isParameter = matches(first, parameterName) && elements === undefined;
  return isParameter ? { number: Number(first.slice(1)), isArray: isAny } : undefined;
}

function conditionOf(terms: Terms): Condition {
  const from = terms.findIndex((term) => isOperator(term) || term === "IS");
  const to = terms.findIndex((term, at) => at > from && !isOperator(term));
  const sides = from < 0 ? [terms, []] : [terms.slice(0, from), terms.slice(to)];
  const [left = [], right = []] = parameterOf(sides[0] ?? []) ? sides.toReversed() : sides;
  const operator = terms.slice(from, to).join("");
  const key = unqualified(uncast(unwrap(left)));
  const isOnColumn = key.length === 1 && matches(key[0], identifier);
  const isEquality =
    operator === "IS" ? right[0] === "NULL" : operator === "=" && right[0] !== "ALL";
  return {
    key: keyOf(key),
    isOnColumn,
    isEquality,
    parameter: isOnColumn && isEquality ? parameterOf(right) : undefined,
    isVariable: isVariable(terms),
    columns: columnsIn(terms),
  };
}

/** `isVariable` and `columns` require EXPLAIN VERBOSE. */
export const conditionsOf = (text: string | undefined): readonly Condition[] =>
  text === undefined ? [] : conjuncts(unwrap(parseTerms(text))).map(conditionOf);

/** The names in the keys and the predicate of an index, as pg_get_indexdef prints it. */
export const namesInIndex = (definition: string): readonly string[] =>
  (parseTerms(definition).filter(isGroup) as readonly unknown[])
    .flat(Number.POSITIVE_INFINITY)
    .map((token) => unquote(String(token)));
