/** The parameters of a prepared statement. Their types are fixed by its first Parse. */
import { encodeBackend } from "../../../core/wire/backend.ts";
import { int32 } from "../server_frames.ts";
import { FIRST_OWN_OID, parametersIn } from "./columns.ts";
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

/** Whether a server infers the type of a parameter. */
export const infersTypes = (statement: Prepared): boolean => declaredTypes(statement) === undefined;

/**
 * The statement's Parse with the types that its first server has inferred. Another one would infer other types when
 * a column has changed, and misread binary values. `areCopies`: user-defined types have the same OIDs on all servers.
 */
export function typedParse(statement: Prepared, areCopies: boolean): Uint8Array {
  const { message, description, parameterTypes } = statement;
  if (description === undefined || !infersTypes(statement)) return message;
  const typesAt = message.length - parameterTypes.length;
  const types = parametersIn(description.answer).subarray(5);
  const parse = Buffer.concat([message.subarray(0, typesAt), types]);
  parse.writeInt32BE(parse.length - 1, 1);
  for (let at = typesAt + 2; at < parse.length && !areCopies; at += 4) {
    if (parse.readUInt32BE(at) < FIRST_OWN_OID) continue;
    parse.writeInt32BE(at < message.length ? int32(message, at) : 0, at);
  }
  return parse;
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
