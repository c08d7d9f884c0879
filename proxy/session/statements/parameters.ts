/** The parameters of a prepared statement. Their types are fixed by its first Parse. */
import { encodeBackend } from "../../../core/wire/backend.ts";
import { parametersIn } from "./columns.ts";
import type { Prepared } from "./statements.ts";

/** PostgreSQL infers the type of a parameter that is declared as 0 or as `unknown`. */
const INFERRED = [0, 705];

/** The statement's ParameterDescription. Undefined when a server has inferred a type and has not told it. */
export function parametersOf(statement: Prepared): Uint8Array | undefined {
  const answer = statement.description?.answer;
  if (answer !== undefined) return parametersIn(answer);
  const parameterTypes = declaredTypes(statement);
  return parameterTypes && encodeBackend({ kind: "ParameterDescription", parameterTypes });
}

/** Undefined unless the Parse declares the type of each parameter. */
function declaredTypes({ parameterCount, parameterTypes }: Prepared): number[] | undefined {
  const bytes = Buffer.from(parameterTypes, "latin1");
  if (parameterCount === undefined || bytes.length !== 2 + 4 * parameterCount) return undefined;
  const types = Array.from({ length: parameterCount }, (_, i) => bytes.readUInt32BE(2 + 4 * i));
  return types.some((type) => INFERRED.includes(type)) ? undefined : types;
}

/**
 * Whether a Bind has another number of values than its statement has parameters, or than it has formats for
 * them. These begin at `at`.
 */
export function miscounts(
  bytes: Uint8Array,
  at: number,
  end: number,
  statement: Prepared,
): boolean {
  const { parameterCount } = statement;
  const numberAt = (place: number) => (bytes[place] ?? 0) * 256 + (bytes[place + 1] ?? 0);
  const formats = numberAt(at);
  const valuesAt = at + 2 + 2 * formats;
  if (parameterCount === undefined || valuesAt + 2 > end) return false;
  const values = numberAt(valuesAt);
  return values !== parameterCount || (formats > 1 && formats !== values);
}
