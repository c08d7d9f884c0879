/** Splits PL/pgSQL into statements, with as much structure as is needed to follow variables. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import { scalarTypes } from "./text_expressions.ts";

export type Assignment = {
  readonly variable: string;
  /** The index of the expression; undefined in a declaration without a default. */
  readonly value: number | undefined;
};

/** A simple statement, or the part of a compound one before or after its body. */
export type PlpgsqlStatement = {
  readonly from: number;
  readonly to: number;
  /** `branch` ends one alternative and starts the next. */
  readonly flow: "declare" | "open" | "loop" | "branch" | "end" | undefined;
  readonly assignment: Assignment | undefined;
  /** For a declaration, whether the type is one of `scalarTypes`. */
  readonly isScalar: boolean | undefined;
  /** Variables that receive values which cannot be followed. */
  readonly targets: readonly string[];
};

const flows = new Map<string, PlpgsqlStatement["flow"]>([
  ["declare", "declare"],
  ...["begin", "if", "case"].map((word) => [word, "open"] as const),
  ...["loop", "for", "foreach", "while"].map((word) => [word, "loop"] as const),
  ...["elsif", "elseif", "else", "when", "exception"].map((word) => [word, "branch"] as const),
  ["end", "end"],
]);
const singleWords = wordSet("declare begin else exception");
const semicolon = wordSet(";");
const conditionEnd = wordSet("then ;");
const loopHeaderEnd = wordSet("loop ;");
const selectListEnd = wordSet("into , ;");
const selectEnd = wordSet("union ;");
const beforeDefault = wordSet("= default for is ;");

export function plpgsqlStatements(code: CodeTokens): readonly PlpgsqlStatement[] {
  const statements: PlpgsqlStatement[] = [];
  let isDeclaring = false;
  for (let from = 0; from < code.length;) {
    const word = code.word(from);
    // A <<label>>, or a compiler option such as #variable_conflict.
    if (word === "<" || word === "#") {
      from += word === "<" ? 5 : 3;
      continue;
    }
    if (word === "begin" || word === "declare") isDeclaring = word === "declare";
    const statement =
      isDeclaring && word !== "declare" ? declaration(code, from) : statementAt(code, from);
    statements.push(statement);
    from = statement.to + 1;
  }
  return statements;
}

function statementAt(code: CodeTokens, from: number): PlpgsqlStatement {
  const assignment = directAssignment(code, from) ?? selectInto(code, from);
  const flow = assignment === undefined ? flows.get(code.word(from)) : undefined;
  const to = flow === undefined ? code.find(semicolon, from) : headerEnd(code, from);
  const targets = assignment === undefined ? targetsOf(code, from, to) : [];
  return { from, to, flow, assignment, isScalar: undefined, targets };
}

function headerEnd(code: CodeTokens, from: number): number {
  const word = code.word(from);
  if (singleWords.has(word)) return from;
  if (word === "end") return code.find(semicolon, from);
  return code.find(flows.get(word) === "loop" ? loopHeaderEnd : conditionEnd, from);
}

function directAssignment(code: CodeTokens, from: number): Assignment | undefined {
  const variable = code.name(from);
  const sign = code.word(from + 1) === ":" ? from + 2 : from + 1;
  return variable !== undefined && code.word(sign) === "="
    ? { variable, value: sign + 1 }
    : undefined;
}

/** SELECT of one expression into one variable. A set operation could supply other values. */
function selectInto(code: CodeTokens, from: number): Assignment | undefined {
  if (code.word(from) !== "select") return undefined;
  const into = code.find(selectListEnd, from);
  const variable = code.name(into + 1);
  if (code.word(into) !== "into" || variable === undefined) return undefined;
  const end = code.word(code.find(selectEnd, into));
  const isSimple = end === ";" && [";", "from"].includes(code.word(into + 2));
  return isSimple ? { variable, value: from + 1 } : undefined;
}

function declaration(code: CodeTokens, from: number): PlpgsqlStatement {
  const to = code.find(semicolon, from);
  const variable = code.name(from) ?? "";
  const type = code.word(from + 1) === "constant" ? from + 2 : from + 1;
  const sign = code.find(beforeDefault, type);
  const value = ["=", "default"].includes(code.word(sign)) ? sign + 1 : undefined;
  // An assignment to either name of an alias changes both.
  const targets = code.word(type) === "alias" ? [variable, code.name(to - 1) ?? ""] : [];
  const isScalar = scalarTypes.has(code.word(type)) && ![".", "%"].includes(code.word(type + 1));
  return { from, to, flow: undefined, assignment: { variable, value }, isScalar, targets };
}

function targetsOf(code: CodeTokens, from: number, to: number): readonly string[] {
  const targets: string[] = [];
  const addList = (first: number) => {
    for (let at = first; at === first || code.word(at - 1) === ","; at += 2) {
      at = code.lastPart(at);
      targets.push(code.name(at) ?? "");
    }
  };
  const command = code.word(from);
  if (command === "for" || command === "foreach") addList(from + 1);
  // An assignment to label.variable or to an array element.
  else if (code.word(from + 1) === "." || code.word(from + 1) === "[") addList(from);
  for (let at = from; at < to; at++) {
    // GET DIAGNOSTICS and output parameters.
    if (command === "get" || command === "call") targets.push(code.name(at) ?? "");
    else if (code.word(at) === "into" && !["insert", "merge", ",", "."].includes(code.word(at - 1)))
      addList(code.word(at + 1) === "strict" ? at + 2 : at + 1);
  }
  return targets;
}
