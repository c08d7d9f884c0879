/** Evaluates SQL expressions to templates. Whatever it does not understand is unknown text. */
import { type CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import {
  type Budget,
  concatenate,
  type Templates,
  union,
  unknownName,
  unknownText,
} from "./templates.ts";
import { textFunctions } from "./text_functions.ts";

/** The output of these types cannot contain a call or a statement. */
export const scalarTypes = wordSet(
  "smallint int integer bigint int2 int4 int8 numeric decimal real double float float4 float8 oid " +
    "bool boolean date time timestamp timestamptz interval uuid regclass regtype regnamespace regrole",
);
const textTypes = wordSet("text varchar");
const afterOperand = wordSet("| , ) ; when then else end into using loop order");
const operandOrCase: ReadonlySet<string> = new Set([...afterOperand, "case"]);
const caseWords = wordSet("case then else end ;");

/** Bounds the recursion. */
const DEPTH_MAX = 50;

/** A value and the index of the token after its expression. */
type Evaluated = readonly [value: Templates, end: number];

export class TextExpressions {
  /** The indexes of the strings that went into a result. */
  readonly usedStrings: number[] = [];
  readonly #code: CodeTokens;
  readonly #budget: Budget;
  readonly #variable: (name: string) => Templates;

  constructor(code: CodeTokens, budget: Budget, variable: (name: string) => Templates) {
    this.#code = code;
    this.#budget = budget;
    this.#variable = variable;
  }

  evaluate(from: number, depth = 0): Evaluated {
    const code = this.#code;
    if (depth > DEPTH_MAX || !this.#budget.spend(1)) return [unknownText, code.length];
    let [value, at] = this.#operand(from, depth + 1);
    while (code.word(at) === "|") {
      const isConcatenation = code.word(at + 1) === "|";
      const [right, end] = this.#operand(at + (isConcatenation ? 2 : 1), depth + 1);
      value = isConcatenation ? concatenate(value, right, this.#budget) : unknownText;
      at = end;
    }
    return [value, at];
  }

  #operand(from: number, depth: number): Evaluated {
    const usedBefore = this.usedStrings.length;
    const [value, end] = this.#castTerm(from, depth);
    if (value === unknownText) this.usedStrings.length = usedBefore;
    return [value, end];
  }

  #castTerm(from: number, depth: number): Evaluated {
    const code = this.#code;
    let [value, at] = this.#term(from, depth);
    for (; code.word(at) === "::"; at += 2) {
      if (scalarTypes.has(code.word(at + 1))) value = unknownName;
      else if (!textTypes.has(code.word(at + 1))) value = unknownText;
    }
    if (at >= code.length || afterOperand.has(code.word(at))) return [value, at];
    // Another operator follows.
    let end = code.find(operandOrCase, at);
    while (code.word(end) === "case") end = code.find(operandOrCase, this.#case(end, depth)[1]);
    this.#budget.spend(end - at);
    return [unknownText, end];
  }

  #term(at: number, depth: number): Evaluated {
    const code = this.#code;
    const [word, string] = [code.word(at), code.string(at)];
    if (string !== undefined) {
      if (!code.isExact(at)) return [unknownText, at + 1];
      this.usedStrings.push(at);
      return [[string], at + 1];
    }
    if (word === "null") return [[null], at + 1];
    if (word === "case") return this.#case(at, depth);
    if (/^\d/.test(word)) return [[word], at + 1];
    if (word === "(") {
      const [value, end] = this.evaluate(at + 1, depth);
      return [end === code.close(at) ? value : unknownText, code.close(at) + 1];
    }
    const last = word === "pg_catalog" ? code.lastPart(at) : at;
    if (code.word(last + 1) === "(") return [this.#call(last, depth), code.close(last + 1) + 1];
    const name = code.name(at);
    if (name === undefined) return [unknownText, /^\$\d/.test(word) ? at + 1 : at];
    if (code.word(at + 1) === ".") return [unknownText, code.lastPart(at) + 1];
    return [this.#variable(name), at + 1];
  }

  #call(name: number, depth: number): Templates {
    const code = this.#code;
    const apply = textFunctions.get(code.word(name));
    if (apply === undefined) return unknownText;
    const args: Templates[] = [];
    let at = name + 1;
    do {
      const [value, end] = this.evaluate(at + 1, depth);
      args.push(value);
      at = end;
    } while (code.word(at) === ",");
    const isComplete = at === code.close(name + 1) || code.word(at) === "order";
    return isComplete ? apply(args, this.#budget) : unknownText;
  }

  #case(from: number, depth: number): Evaluated {
    const code = this.#code;
    const results: Templates[] = [];
    let hasElse = false;
    for (let at = from + 1; depth <= DEPTH_MAX;) {
      const next = code.find(caseWords, at);
      const word = code.word(next);
      if (!this.#budget.spend(next - at)) break;
      if (word === "end")
        return [union(hasElse ? results : [...results, [null]], this.#budget), next + 1];
      if (word === "case") at = this.#case(next, depth + 1)[1];
      else if (word === "then" || word === "else") {
        const [value, end] = this.evaluate(next + 1, depth);
        results.push(value);
        hasElse = word === "else";
        at = end;
      } else break;
    }
    return [unknownText, code.length];
  }
}
