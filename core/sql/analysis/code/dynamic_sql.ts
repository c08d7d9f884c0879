/** Finds the SQL that the EXECUTE statements of PL/pgSQL code may run, by following its variables. */
import { CodeTokens, wordSet } from "../../syntax/code_tokens.ts";
import { type PlpgsqlStatement, plpgsqlStatements } from "./plpgsql_statements.ts";
import { type Budget, sizeOf, TEXT, type Templates, unknownText } from "./templates.ts";
import { scalarTypes, TextExpressions } from "./text_expressions.ts";
import { Variables } from "./variables.ts";

export type ExecutedSql = {
  readonly templates: ReadonlySet<string>;
  /** The indexes of the strings that the templates account for. */
  readonly usedStrings: ReadonlySet<number>;
};

/** In these, EXECUTE is a privilege or precedes a trigger's function. */
const staticCommands = wordSet("create alter grant revoke");
const afterCommandString = wordSet("into using loop ;");
const parameterModes = wordSet("in out inout variadic");
const comma = wordSet(",");

/** `parameters` is in the format of pg_get_function_arguments(). */
export function executedSql(code: CodeTokens, parameters: string, budget: Budget): ExecutedSql {
  const statements = plpgsqlStatements(code);
  const relevant = relevantVariables(code, statements);
  const untracked = new Set(statements.flatMap(({ targets }) => targets));
  const variables = new Variables(scalarVariables(statements, parameters), untracked, budget);
  const expressions = new TextExpressions(code, budget, (name) => variables.get(name));
  const templates = new Set<string>();

  const evaluate = (at: number): Templates => {
    const [value, end] = expressions.evaluate(at);
    const isComplete = end === code.length || afterCommandString.has(code.word(end));
    return isComplete && budget.spend(sizeOf(value)) ? value : unknownText;
  };
  for (const statement of inExecutionOrder(statements, variables, budget)) {
    for (const at of commandStrings(code, statement))
      for (const template of evaluate(at))
        if (template !== null && !templates.has(template) && budget.spend(template.length))
          templates.add(template);
    const { variable = "", value } = statement.assignment ?? {};
    if (!relevant.has(variable)) continue;
    if (value === undefined) variables.set(variable, [null], false);
    else
      variables.set(
        variable,
        evaluate(value),
        namesIn(code, value, statement.to).includes(variable),
      );
  }
  if (budget.isExhausted) return { templates: new Set([TEXT]), usedStrings: new Set() };
  return { templates, usedStrings: new Set(expressions.usedStrings) };
}

/** The indexes of the expressions after EXECUTE. */
function commandStrings(code: CodeTokens, { from, to, assignment }: PlpgsqlStatement): number[] {
  const found: number[] = [];
  if (assignment === undefined && staticCommands.has(code.word(from))) return found;
  for (let at = from; at < to; at++)
    if (code.word(at) === "execute" && code.word(at - 1) !== ".") found.push(at + 1);
  return found;
}

const namesIn = (code: CodeTokens, from: number, to: number): readonly string[] =>
  Array.from({ length: to - from }, (_, at) => code.name(from + at) ?? []).flat();

/** Those whose values may reach an EXECUTE. Others, such as messages, must not use up the budget. */
function relevantVariables(
  code: CodeTokens,
  statements: readonly PlpgsqlStatement[],
): ReadonlySet<string> {
  const relevant = new Set(
    statements.flatMap((statement) => {
      const [at] = commandStrings(code, statement);
      return at === undefined ? [] : namesIn(code, at, code.find(afterCommandString, at));
    }),
  );
  const assignments = Map.groupBy(statements, ({ assignment }) => assignment?.variable);
  for (const variable of relevant)
    for (const { from, to } of assignments.get(variable) ?? [])
      for (const name of namesIn(code, from, to)) relevant.add(name);
  return relevant;
}

/** Those whose every declaration has one of `scalarTypes`. */
function scalarVariables(
  statements: readonly PlpgsqlStatement[],
  parameters: string,
): ReadonlySet<string> {
  const [scalars, others] = [new Set<string>(), new Set<string>()];
  const list = new CodeTokens(parameters);
  for (let at = 0; at < list.length; at = list.find(comma, at) + 1) {
    if (parameterModes.has(list.word(at))) at++;
    const isScalar = scalarTypes.has(list.word(at + 1)) && list.word(at + 2) !== ".";
    (isScalar ? scalars : others).add(list.name(at) ?? "");
  }
  for (const { assignment, isScalar } of statements)
    if (assignment && isScalar !== undefined)
      (isScalar ? scalars : others).add(assignment.variable);
  return scalars.difference(others);
}

/**
 * Yields every branch, and opens and closes it in `variables`. A loop's body is yielded twice, so that
 * it sees the values of a previous iteration.
 */
function* inExecutionOrder(
  statements: readonly PlpgsqlStatement[],
  variables: Variables,
  budget: Budget,
): Generator<PlpgsqlStatement> {
  const open: { flow: PlpgsqlStatement["flow"]; readonly start: number }[] = [];
  for (let at = 0; at < statements.length; at++) {
    const statement = statements[at];
    if (statement === undefined || !budget.spend(statement.to - statement.from + 1)) return;
    yield statement;
    const { flow } = statement;
    if (flow === undefined) continue;
    if (flow === "branch" || flow === "end") variables.closeBranch();
    if (flow !== "end") variables.openBranch();
    if (flow === "branch") continue;
    const closed = flow === "end" ? open.pop() : undefined;
    if (flow !== "end") open.push({ flow, start: at });
    else if (closed?.flow === "loop") {
      variables.openBranch();
      open.push({ flow: "open", start: closed.start });
      at = closed.start;
    } else if (open.at(-1)?.flow === "declare") {
      variables.closeBranch();
      open.pop();
    }
  }
}
