/** Finds the names that PL/pgSQL resolves once per session, when it compiles a function. */
import { CodeTokens, wordSet } from "../../syntax/code_tokens.ts";

/** A type, including a table's row type, or with `column` the type of that relation's column. */
export type DeclaredType = {
  readonly schema: string | undefined;
  readonly name: string;
  readonly column: string | undefined;
};

const afterType = wordSet("; : = default not collate for is");
const semicolon = wordSet(";");
const beforeBlock = wordSet("; > begin then else loop");

/** Those of the variables and cursor parameters. May include keywords and built-in types. */
export function declaredTypesOf(source: string): readonly DeclaredType[] {
  const code = new CodeTokens(source);
  const types: DeclaredType[] = [];
  for (let at = 0; at < code.length; at++)
    if (startsDeclarations(code, at)) types.push(...declaredFrom(code, at + 1));
  return types;
}

/** A compiler option such as `#variable_conflict error` has three tokens. */
const startsDeclarations = (code: CodeTokens, at: number): boolean =>
  code.word(at) === "declare" &&
  (at === 0 || beforeBlock.has(code.word(at - 1)) || code.word(at - 3) === "#");

function* declaredFrom(code: CodeTokens, from: number): Generator<DeclaredType> {
  for (let start = from; start < code.length; start = code.find(semicolon, start) + 1) {
    // A repeated DECLARE is scanned on its own.
    if (code.word(start) === "begin" || code.word(start) === "declare") return;
    const end = code.find(afterType, start + 1);
    for (let at = start + 1; at < end; at++) {
      if (code.name(at) === undefined || code.word(at - 1) === "%") continue;
      const last = code.lastPart(at);
      const isColumn = code.word(last + 1) === "%" && code.word(last + 2) === "type";
      const nameAt = isColumn ? last - 2 : last;
      // `variable%TYPE` names no object.
      const name = nameAt < at ? undefined : code.name(nameAt);
      const schema = nameAt > at ? code.name(nameAt - 2) : undefined;
      if (name !== undefined)
        yield { schema, name, column: isColumn ? code.name(last) : undefined };
      at = last;
    }
  }
}
