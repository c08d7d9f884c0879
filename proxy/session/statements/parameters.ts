/** The parameters of a prepared statement. Their types are fixed by its first Parse. */
import { TokenizedSql } from "../../../core/sql/syntax/tokens.ts";
import { encodeBackend, errorResponse } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { endOfFrame, int32 } from "../../protocol/server_frames.ts";
import { FIRST_NORMAL_OID, parametersIn } from "./columns.ts";
import type { SqlStatement } from "./confirmed_statements.ts";
import type { StatementRegistry } from "./statement_registry.ts";
import type { Prepared } from "./statements.ts";

/** PostgreSQL infers the type of a parameter that is declared as 0 or as `unknown`. */
const INFERRED = [0, 705];

/**
 * The statement's ParameterDescription. Undefined if a server inferred a type that has not been
 * described.
 */
export function parametersOf(statement: Prepared): Uint8Array | undefined {
  const response = statement.description?.response;
  if (response !== undefined) return parametersIn(response);
  const parameterTypes = declaredTypes(statement);
  return parameterTypes && encodeBackend({ kind: "ParameterDescription", parameterTypes });
}

/** Like `parametersOf`, by name, including SQL-level prepared statements. */
export function parametersByName(
  statements: StatementRegistry,
  name: string,
): Uint8Array | undefined {
  const statement = statements.parsed(name);
  return statement ? parametersOf(statement) : statements.bySql(name)?.parameters;
}

/** Whether a server infers the type of a parameter. */
export const infersTypes = (statement: Prepared): boolean => declaredTypes(statement) === undefined;

/**
 * The statement's Parse with the types inferred by its first server. After a column change, another
 * server could infer different types and misread binary values. `arePhysicalReplicas`: user-defined
 * types have the same OIDs on all servers.
 */
export function typedParse(statement: Prepared, arePhysicalReplicas: boolean): Uint8Array {
  const { message, description, parameterTypes } = statement;
  if (description === undefined || !infersTypes(statement)) return message;
  const typesAt = message.length - parameterTypes.length;
  const types = parametersIn(description.response).subarray(5);
  const parse = Buffer.concat([message.subarray(0, typesAt), types]);
  parse.writeInt32BE(parse.length - 1, 1);
  for (let at = typesAt + 2; at < parse.length && !arePhysicalReplicas; at += 4) {
    if (parse.readUInt32BE(at) < FIRST_NORMAL_OID) continue;
    parse.writeInt32BE(at < message.length ? int32(message, at) : 0, at);
  }
  return parse;
}

/**
 * Like `typedParse`, for SQL-level PREPARE, which can declare types only by name. Undefined if the
 * original SQL must be replayed: no type is inferred, or a declared type has a different OID there.
 */
export function typedParseOfSql(
  { name, sql, described }: Pick<SqlStatement, "name" | "sql" | "described">,
  arePhysicalReplicas: boolean,
): Uint8Array | undefined {
  if (described === undefined) return undefined;
  const { description } = described;
  const count = int16(description, 5);
  const types = Array.from({ length: count }, (_, i) => int32(description, 7 + 4 * i) >>> 0);
  const parameterTypes = types.map((type) =>
    arePhysicalReplicas || type < FIRST_NORMAL_OID ? type : 0,
  );
  // PREPARE name [ ( type [, ...] ) ] AS statement
  const text = new TokenizedSql(sql);
  const open = text.is(2, "uescape") ? 4 : 2;
  const asAt = text.is(open, "(") ? text.close(open) + 1 : open;
  const declared = text
    .items(open + 1, asAt - 1)
    .map(({ to }) => !/^"?unknown"?$/i.test(sql.slice(text.fromOf(to - 1), text.toOf(to - 1))));
  if (types.every((_, i) => declared[i])) return undefined;
  if (parameterTypes.some((type, i) => type === 0 && declared[i])) return undefined;
  // Pad with spaces to preserve error positions, which count from PREPARE.
  const queryAt = text.toOf(asAt);
  const query = sql.slice(0, queryAt).replace(/./gsu, " ") + sql.slice(queryAt);
  return encodeFrontend({ kind: "Parse", statement: name, sql: query, parameterTypes });
}

/**
 * Whether the unnamed Parse at [at, end) is followed by a Bind that uses text format for all
 * inferred parameters. Drivers run one-shot statements this way, so pgpool does not query the
 * types.
 */
export function isBoundAsText(bytes: Uint8Array, at: number, end: number): boolean {
  const isBound = bytes[end] === FRONTEND.Bind && endOfFrame(bytes, end) <= bytes.length;
  if (!isBound) return false;
  const formatsAt = bytes.indexOf(0, end + 5) + 2;
  if (formatsAt < end || bytes[formatsAt - 1] !== 0) return false;
  const formats = int16(bytes, formatsAt);
  if (formats === 0) return true;
  const values = int16(bytes, formatsAt + 2 + 2 * formats);
  const typesAt = bytes.indexOf(0, at + 6) + 1;
  for (let i = 0; i < values; i++) {
    if (int16(bytes, formatsAt + 2 + (formats === 1 ? 0 : 2 * i)) === 0) continue;
    const isDeclared = i < int16(bytes, typesAt);
    if (!isDeclared || INFERRED.includes(int32(bytes, typesAt + 2 + 4 * i))) return false;
  }
  return true;
}

export const int16 = (bytes: Uint8Array, at: number): number =>
  (bytes[at] ?? 0) * 256 + (bytes[at + 1] ?? 0);

/** Undefined unless the Parse declares the type of each parameter. */
function declaredTypes({ parameterCount, parameterTypes }: Prepared): number[] | undefined {
  const bytes = Buffer.from(parameterTypes, "latin1");
  if (parameterCount === undefined || bytes.length !== 2 + 4 * parameterCount) return undefined;
  const types = Array.from({ length: parameterCount }, (_, i) => bytes.readUInt32BE(2 + 4 * i));
  return types.some((type) => INFERRED.includes(type)) ? undefined : types;
}

/**
 * PostgreSQL's error for a Bind whose value count does not match its formats or the statement's
 * parameters. The formats begin at `at`.
 */
export function parameterCountError(
  bytes: Uint8Array,
  at: number,
  end: number,
  { name, parameterCount }: Prepared,
): Uint8Array | undefined {
  const formats = int16(bytes, at);
  const valuesAt = at + 2 + 2 * formats;
  if (parameterCount === undefined || valuesAt + 2 > end) return undefined;
  const values = int16(bytes, valuesAt);
  const fitsFormats = formats <= 1 || formats === values;
  if (fitsFormats && values === parameterCount) return undefined;
  const message = fitsFormats
    ? `bind message supplies ${values} parameters, but prepared statement "${name}" requires ${parameterCount}`
    : `bind message has ${formats} parameter formats but ${values} parameters`;
  return errorResponse({ severity: "ERROR", code: "08P01", message });
}
