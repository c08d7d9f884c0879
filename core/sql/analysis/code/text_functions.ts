/** The built-in functions that code uses to build SQL, applied to templates. */
import {
  type Budget,
  concatenate,
  isComputed,
  NAME,
  sizeOf,
  TEXT,
  type Templates,
  union,
  unknownName,
  unknownText,
} from "./templates.ts";

type TextFunction = (args: readonly Templates[], budget: Budget) => Templates;

const nullAsEmpty = (value: Templates): Templates => value.map((template) => template ?? "");

/** Alternatives are merged, as they do not change the structure of a statement once quoted. */
function merged(value: Templates): string {
  const [first = TEXT, ...others] = value.filter((template) => template !== null);
  return others.length === 0 ? first : TEXT;
}

function quoteIdent(value: Templates): Templates {
  const name = merged(value).replaceAll(TEXT, NAME);
  // The server does not quote a word such as `temp` either.
  return [/^[a-z_]+$/.test(name) ? name : `"${name.replaceAll('"', '""')}"`];
}

const quoteLiteral = (value: Templates): Templates => [`'${merged(value).replaceAll("'", "''")}'`];

const concat: TextFunction = (args, budget) =>
  args.reduce((left, right) => concatenate(left, nullAsEmpty(right), budget), [""]);

const concatWs: TextFunction = ([separator = unknownText, ...args], budget) =>
  concat(args.flatMap((arg) => [separator, arg]).slice(1), budget);

/** Two rows show every context in which an item can appear. */
const stringAgg: TextFunction = ([item = unknownText, separator = unknownText], budget) =>
  union([[null], item, concat([item, separator, item], budget)], budget);

const specifier = /(%(?:\d+\$)?-?\d*[sIL%])/;

function formatOne(pattern: string, args: readonly Templates[], budget: Budget): Templates {
  let next = 0;
  const parts = pattern.split(specifier).map((part, at): Templates => {
    // An argument that gives the width would shift the others.
    if (at % 2 === 0) return /%[\d$-]*\*/.test(part) ? unknownText : [part];
    if (part === "%%") return ["%"];
    if (part.includes("$")) next = Number.parseInt(part.slice(1), 10) - 1;
    const value = args[next++] ?? unknownText;
    if (!budget.spend(sizeOf(value))) return unknownText;
    if (part.endsWith("s")) return value;
    return part.endsWith("I") ? quoteIdent(value) : quoteLiteral(value);
  });
  return concat(parts, budget);
}

/** Applies `each` to the alternatives that are not NULL. */
const strictly = (value: Templates, budget: Budget, each: (text: string) => Templates): Templates =>
  union(
    value.map((text) => {
      if (text === null) return [null];
      return budget.spend(sizeOf([text])) ? each(text) : unknownText;
    }),
    budget,
  );

const format: TextFunction = ([pattern = unknownText, ...args], budget) =>
  strictly(pattern, budget, (text) => formatOne(text, args, budget));

const replace: TextFunction = (
  [value = unknownText, from = unknownText, to = unknownText],
  budget,
) => {
  const search = merged(from);
  if (search === "" || isComputed(search)) return unknownText;
  return strictly(value, budget, (text) =>
    concatWs([to, ...text.split(search).map((part) => [part])], budget),
  );
};

const unary =
  (apply: (value: Templates, budget: Budget) => Templates): TextFunction =>
  ([value = unknownText], budget) =>
    budget.spend(sizeOf(value)) ? apply(value, budget) : unknownText;

const mapText = (map: (text: string) => string): TextFunction =>
  unary((value) => value.map((text) => text && map(text)));

/** Their result is a number, a formatted date or a hash. */
const nameFunctions = ["to_char", "date_part", "extract", "md5", "length", "abs", "floor", "mod"];

export const textFunctions: ReadonlyMap<string, TextFunction> = new Map<string, TextFunction>([
  ["format", format],
  ["concat", concat],
  ["concat_ws", concatWs],
  ["string_agg", stringAgg],
  ["replace", replace],
  ["coalesce", union],
  ["quote_ident", unary(quoteIdent)],
  ["quote_literal", unary(quoteLiteral)],
  ["quote_nullable", unary(quoteLiteral)],
  ["lower", mapText((text) => text.toLowerCase())],
  ["upper", mapText((text) => text.toUpperCase())],
  ...nameFunctions.map((name) => [name, () => unknownName] as const),
]);
