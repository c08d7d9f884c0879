/**
 * Removes passwords from statements before they are logged or shown. This also works for text with syntax
 * errors, which is logged too.
 */
import { tokensOf } from "../sql/syntax/tokens.ts";

const MASK = "*****";

/** Suffixes of column names and role, server or connection options that hold secrets. */
const SECRET_NAME = "passw(?:or)?d|scram_(?:client|server)_key|oauth_client_secret";
const NAMES_SECRET = new RegExp(`(?:${SECRET_NAME})"?$`, "i");

/** A stored verifier allows offline guessing, or login with md5. */
const VERIFIER = /(SCRAM-SHA-256\$|\bmd5)(?:(?<=\$)[^\s'"]+|[0-9a-f]{32}\b)/g;

/** Cheap prefilter that rules out most statements. */
const MAY_CONTAIN_SECRET = new RegExp(`${SECRET_NAME}|://|SCRAM-SHA-256\\$|md5[0-9a-f]{32}`, "i");

/**
 * Matches `PASSWORD '…'` anywhere, even with unbalanced quotes or an unterminated literal. Skips
 * only short comments, to avoid quadratic time.
 */
const PASSWORD_CLAUSE =
  /(\bpassword(?:\s|\/\*[^*]*\*\/|--[^\n]{0,99}\n)+)(?!'+\*{5}')(?:(?:[eE]|[uU]&)?'(?:[^'\\]|\\.|'')*(?:'|\\?$)|(\$[A-Za-z_0-9]*\$)[\s\S]*?(?:\2|$))/gi;

const IN_CONNECTION_STRING = new RegExp(
  `((?:${SECRET_NAME})\\s*=\\s*)(?:'(?:[^'\\\\]|\\\\.)*'?|(?:[^\\s'\\\\]|\\\\.)+)`,
  "gis",
);
const IN_URL = /(\b[a-z]+:\/\/[^\s:/@']*:)[^\s/']+(?=@)/gi;

/** In characters. Redacting takes too long for more. */
const REDACTED_LENGTH_MAX = 256 * 1024;

/** Ends at a separator, since a part of a URL or verifier would not be recognized. */
function withoutTail(sql: string): string {
  const head = sql.slice(0, REDACTED_LENGTH_MAX);
  return head.slice(0, Math.max(head.lastIndexOf(" "), head.lastIndexOf("'"), 0));
}

/** The same text with every password replaced by asterisks. A long one that may have any is truncated. */
export function redactPasswords(sql: string): string {
  if (!MAY_CONTAIN_SECRET.test(sql)) return sql;
  if (sql.length > REDACTED_LENGTH_MAX) return `${redactPasswords(withoutTail(sql))}...`;
  return redactStatements(sql, 0)
    .replace(PASSWORD_CLAUSE, `$1'${MASK}'`)
    .replace(IN_URL, `$1${MASK}`)
    .replace(VERIFIER, `$1${MASK}`);
}

/** A server message may echo a password that was written without quotes. */
export function redactServerMessage(message: string, sql: string): string {
  const redactedSql = redactPasswords(sql);
  return redactedSql === sql
    ? message.replace(VERIFIER, `$1${MASK}`)
    : redactQuoted(message, redactedSql);
}

/** Masks the quoted part of the message unless it occurs in `allowed`. */
export function redactQuoted(message: string, allowed: string): string {
  return message.replace(/"(.*)"/s, (quoted, words: string) =>
    allowed.includes(words) ? quoted : `"${MASK}"`,
  );
}

/** Masks literals that follow a secret's name, and scans the others recursively. */
function redactStatements(sql: string, depth: number): string {
  let redacted = "";
  let at = 0;
  const put = (text: string, from: number, to: number) => {
    redacted += sql.slice(at, from) + text;
    at = to;
  };
  /** Enough leading tokens to recognize a role statement. */
  let prefix = "";
  let followsSecretName = false;
  for (const { kind, from, to } of tokensOf(sql)) {
    if (kind === "string") {
      put(followsSecretName ? `'${MASK}'` : redactString(sql.slice(from, to), depth), from, to);
      followsSecretName = false;
      continue;
    }
    const token = sql.slice(from, Math.min(to, from + 100));
    if (followsSecretName && /^[=:>]+$/.test(token)) continue;
    // An unquoted password has no known end.
    if (followsSecretName && ROLE_STATEMENT.test(prefix) && !/^null$/i.test(token)) {
      put(`'${MASK}'`, from, sql.length);
      break;
    }
    followsSecretName = kind !== "sign" && NAMES_SECRET.test(token);
    if (token === ";") prefix = "";
    else if (prefix.length < 20) prefix += `${token} `;
  }
  return redacted + sql.slice(at);
}

const ROLE_STATEMENT = /^(?:create|alter) (?:role|user|group) /i;

/** Literals nested deeper than this are masked entirely. */
const DEPTH_MAX = 3;

/** A string may hold a connection string, an URL, or statements. */
function redactString(literal: string, depth: number): string {
  if (!MAY_CONTAIN_SECRET.test(literal)) return literal;
  const [tag] = /^\$\w*\$/.exec(literal) ?? [];
  const from = tag?.length ?? literal.indexOf("'") + 1;
  const end = literal.endsWith(tag ?? "'") ? literal.length - (tag?.length ?? 1) : literal.length;
  const written = literal.slice(from, Math.max(from, end));
  const text = tag === undefined ? written.replace(/''|\\'/g, "'") : written;
  const inner = depth === DEPTH_MAX ? MASK : redactStatements(text, depth + 1);
  const redacted = inner.replace(IN_CONNECTION_STRING, `$1${MASK}`);
  if (redacted === text) return literal;
  return `${literal.slice(0, from)}${tag === undefined ? redacted.replaceAll("'", "''") : redacted}${tag ?? "'"}`;
}
