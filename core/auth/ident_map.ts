/**
 * pool_ident.conf, in the format of pg_ident.conf. Maps OS users or certificate names to database
 * users.
 */
import { searchPattern } from "../base/posix_regex.ts";
import type { HbaSource } from "./hba.ts";
import { type Membership, matchesName, userMatcher } from "./hba_names.ts";
import {
  type HbaField,
  type HbaMessage,
  type HbaToken,
  hbaContext,
  tokenizeHba,
} from "./hba_tokens.ts";

export type IdentLine = {
  readonly map: string;
  readonly systemUser: string;
  /** The compiled regular expression of `/pattern`. */
  readonly pattern: RegExp | undefined;
  readonly user: HbaToken;
};

type IdentFile =
  | {
      readonly ok: true;
      readonly lines: readonly IdentLine[];
      readonly messages: readonly HbaMessage[];
    }
  | { readonly ok: false; readonly messages: readonly HbaMessage[] };

export function parseIdentMaps(text: string, source: HbaSource): IdentFile {
  const messages: HbaMessage[] = [];
  const lines: IdentLine[] = [];
  for (const { path, number, fields } of tokenizeHba(text, { ...source, messages, depth: 0 })) {
    const read = readLine(fields);
    if (typeof read !== "string") lines.push(read);
    else messages.push({ message: read, context: hbaContext(path, number), fatal: true });
  }
  return messages.some(({ fatal }) => fatal)
    ? { ok: false, messages }
    : { ok: true, lines, messages };
}

/** Returns the parsed line or an error message. */
function readLine(fields: readonly HbaField[]): IdentLine | string {
  const [map, system, user] = fields.map((field) => field[0]);
  if (map === undefined || system === undefined || user === undefined) {
    return "missing entry at end of line";
  }
  if (fields.slice(0, 3).some((field) => field.length > 1)) return "multiple values in ident field";
  const isPattern = system.text.startsWith("/");
  const pattern = isPattern ? searchPattern(system.text.slice(1)) : undefined;
  if (isPattern && pattern === undefined) return `invalid regular expression "${system.text}"`;
  if (user.text.startsWith("/") && searchPattern(user.text.slice(1)) === undefined) {
    return `invalid regular expression "${user.text}"`;
  }
  if (pattern !== undefined && hasBackreference(user) && !hasGroup(pattern)) {
    return `regular expression "${system.text}" has no subexpressions as requested by backreference in "${user.text}"`;
  }
  return { map: map.text, systemUser: system.text, pattern, user };
}

/** `\1` is replaced by the first capture group. */
const hasBackreference = ({ text, quoted }: HbaToken): boolean =>
  text.includes("\\1") && !text.startsWith("/") && (quoted || !text.startsWith("+"));

const hasGroup = (pattern: RegExp): boolean =>
  (new RegExp(`${pattern.source}|`).exec("")?.length ?? 0) > 1;

type IdentClaim = {
  readonly map: string;
  readonly systemUser: string;
  readonly user: string;
};

/** Whether `systemUser` may log in as the database user `user`. Without a map both names must be equal. */
export function identMapAllows(
  lines: readonly IdentLine[],
  { map, systemUser, user }: IdentClaim,
  belongsTo?: Membership,
): boolean {
  if (map === "") return systemUser === user;
  const isUser = (line: IdentLine) => matchesName(userMatcher([line.user]), user, user, belongsTo);
  return lines.some((line) => line.map === map && matchesLine(line, systemUser, user, isUser));
}

function matchesLine(
  line: IdentLine,
  systemUser: string,
  user: string,
  isUser: (line: IdentLine) => boolean,
): boolean {
  if (line.pattern === undefined) return line.systemUser === systemUser && isUser(line);
  const found = line.pattern.exec(systemUser);
  if (found === null) return false;
  // The captured text comes from the client, so never treat it as a keyword or pattern.
  if (hasBackreference(line.user))
    return line.user.text.replace("\\1", () => found[1] ?? "") === user;
  return isUser(line);
}
