/** Converts PgBouncer's auth_file to pool_passwd. */

import { escapeField } from "../../auth/pool_passwd.ts";

const ENTRY = /^"((?:[^"]|"")*)"[^"]+"((?:[^"]|"")*)"/;

/** A user's last line wins. Like PgBouncer, this stops at the first invalid line. */
export function parseUserlist(text: string): {
  readonly users: ReadonlyMap<string, string>;
  readonly invalidLine?: number;
} {
  const users = new Map<string, string>();
  for (const [index, line] of text.split(/\r\n?|\n/).entries()) {
    if (/^\s*(?:;|$)/.test(line)) continue;
    const [, user, password = ""] = ENTRY.exec(line.trim()) ?? [];
    if (user === undefined) return { users, invalidLine: index + 1 };
    users.set(user.replaceAll('""', '"'), password.replaceAll('""', '"'));
  }
  return { users };
}

/** Users without a password are kept, since trust, cert and peer admit only listed users. */
export const passwordFileOf = (userlist: string): string =>
  [...parseUserlist(userlist).users]
    .map(([user, password]) => `${escapeField(user)}:${escapeField(storedForm(password))}\n`)
    .join("");

/** Hashes and verifiers are unchanged; anything else is a cleartext password. */
const storedForm = (password: string): string =>
  /^(md5[0-9a-f]{32}|SCRAM-SHA-256\$.+)$/.test(password) ? password : `TEXT${password}`;
