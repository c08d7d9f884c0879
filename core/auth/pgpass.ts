/** Looks up a password in libpq's password file. */

import { splitFields } from "./pool_passwd.ts";

type Login = {
  readonly host: string;
  readonly port: number;
  readonly database: string;
  readonly user: string;
};

/** libpq matches its compiled-in socket directory as "localhost". These are the usual ones. */
const DEFAULT_SOCKET_DIRECTORIES = ["/tmp", "/run/postgresql", "/var/run/postgresql"];

/** The password on the first matching line. */
export function findPgpassPassword(text: string, login: Login): string | undefined {
  const { host, port, database, user } = login;
  const hosts = DEFAULT_SOCKET_DIRECTORIES.includes(host) ? [host, "localhost"] : [host];
  const wanted = [hosts, [String(port)], [database], [user]];
  const matches = (fields: readonly string[]) =>
    fields.length > wanted.length &&
    wanted.every((values, at) => ["*", ...values].includes(fields[at] ?? ""));
  return text.split(/\r?\n/).map(splitFields).find(matches)?.[wanted.length];
}
