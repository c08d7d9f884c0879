/** Replaces `client_min_messages = error` in a Query, Parse or Bind message. */
import {
  hidingParameters,
  MESSAGE_LEVEL,
  withWarningLevel,
} from "../../core/sql/syntax/message_level.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { decodeBind } from "./messages.ts";
import { withRewrittenSql } from "./rewritten_sql.ts";

const UNDERSCORE = 0x5f;
const LOWERCASE_BIT = 0x20;
const name = Buffer.from(MESSAGE_LEVEL).map((byte) => byte | LOWERCASE_BIT);
const FIRST_UNDERSCORE = MESSAGE_LEVEL.indexOf("_");
const level = Buffer.from("error");

/** The parts of `SessionRouter` that are used here. */
interface Router {
  readonly standardStrings: boolean;
  readonly statements: { parsed(name: string): { readonly sql: string } | undefined };
}

/** Undefined if the message needs no change. */
export function keepingWarnings(message: Uint8Array, router: Router): Uint8Array | undefined {
  const [type] = message;
  if (type === FRONTEND.Bind) return bindsLevel(message) ? rewriteBind(message, router) : undefined;
  if ((type !== FRONTEND.Query && type !== FRONTEND.Parse) || !containsName(message))
    return undefined;
  return withRewrittenSql(message, (sql) => withWarningLevel(sql, router.standardStrings));
}

function rewriteBind(message: Uint8Array, router: Router): Uint8Array | undefined {
  const bind = decodeBind(message);
  const sql = bind && router.statements.parsed(bind.statement)?.sql;
  if (bind === undefined || sql === undefined || !/set_config|pg_settings/i.test(sql))
    return undefined;
  // The binary format of text is the same.
  const values = bind.parameters.map((value) =>
    value === null ? undefined : Buffer.from(value).toString("latin1"),
  );
  const hiding = hidingParameters(sql, router.standardStrings, values);
  if (hiding.length === 0) return undefined;
  const parameters = bind.parameters.map((value, index) =>
    hiding.includes(index) ? Buffer.from("warning") : value,
  );
  return encodeFrontend({ ...bind, parameters });
}

/** Searches for the value `error` after its length, which spares other messages the decoding. */
function bindsLevel(bytes: Uint8Array): boolean {
  const { length } = level;
  for (let at = bytes.indexOf(length); at >= 0; at = bytes.indexOf(length, at + 1))
    if (matchesAt(bytes, at + 1, level)) return true;
  return false;
}

/** A case-insensitive search that spares other statements the decoding. */
function containsName(bytes: Uint8Array): boolean {
  for (let at = bytes.indexOf(UNDERSCORE); at >= 0; at = bytes.indexOf(UNDERSCORE, at + 1))
    if (matchesAt(bytes, at - FIRST_UNDERSCORE, name)) return true;
  return false;
}

function matchesAt(bytes: Uint8Array, start: number, lowercase: Uint8Array): boolean {
  let matched = 0;
  while (((bytes[start + matched] ?? 0) | LOWERCASE_BIT) === lowercase[matched]) matched++;
  return matched === lowercase.length;
}
