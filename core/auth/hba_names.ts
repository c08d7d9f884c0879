/**
 * Matches the database and user fields of pool_hba.conf: `all`, `+group`, `/pattern` and literal
 * names.
 */

import { searchPattern } from "../base/posix_regex.ts";
import type { HbaToken } from "./hba_tokens.ts";

/** A compiled database or user field. */
export type NameMatcher = {
  readonly all: boolean;
  readonly sameUser: boolean;
  readonly sameRole: boolean;
  /** The keyword `replication`, which matches physical replication connections only. */
  readonly replication: boolean;
  readonly names: ReadonlySet<string>;
  /** The names of `+group`, without the plus. */
  readonly groups: readonly string[];
  readonly patterns: readonly RegExp[];
};

export const databaseMatcher = (tokens: readonly HbaToken[]): NameMatcher =>
  nameMatcher(tokens, "database");
export const userMatcher = (tokens: readonly HbaToken[]): NameMatcher =>
  nameMatcher(tokens, "user");
function nameMatcher(tokens: readonly HbaToken[], of: "database" | "user"): NameMatcher {
  const names = new Set<string>();
  const groups: string[] = [];
  const patterns: RegExp[] = [];
  let [all, sameUser, sameRole, replication] = [false, false, false, false];
  for (const { text, quoted } of tokens) {
    const word = quoted ? undefined : text;
    const pattern = text.startsWith("/") ? searchPattern(text.slice(1)) : undefined;
    if (word === "all") all = true;
    else if (of === "user" && word?.startsWith("+")) groups.push(text.slice(1));
    else if (of === "database" && word === "sameuser") sameUser = true;
    else if (of === "database" && isSameRole(word)) sameRole = true;
    else if (of === "database" && word === "replication") replication = true;
    else if (pattern !== undefined) patterns.push(pattern);
    else names.add(text);
  }
  return { all, sameUser, sameRole, replication, names, groups, patterns };
}

/** `samegroup` is an old name of `samerole`. */
export const isSameRole = (word: string | undefined): boolean =>
  word === "samerole" || word === "samegroup";

/** Whether the user is a direct or indirect member of a role. Each user is a member of its own role. */
export type Membership = (role: string) => boolean;

/** Whether a name matches. `belongsTo` is called only when the names themselves do not decide. */
export const matchesName = (
  test: NameMatcher,
  name: string,
  user: string,
  belongsTo: Membership = () => false,
): boolean =>
  test.all ||
  test.names.has(name) ||
  (test.sameUser && name === user) ||
  test.patterns.some((pattern) => pattern.test(name)) ||
  test.groups.some(belongsTo) ||
  (test.sameRole && belongsTo(name));
