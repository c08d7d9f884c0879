/** Tests the login of a connection URL, with at most one failed login. */
import { BackendRefused } from "../../../core/auth/client.ts";
import { isUsed } from "../../../core/config/schema.ts";
import { queryRows } from "../../../proxy/server/backend_query.ts";
import { type ProbeDeps, withBackend } from "../../../proxy/server/connection.ts";

export type UrlLogin = { readonly user: string; readonly database: string };

export type LoginResult =
  /** `roleChanges` differs after any CREATE ROLE or ALTER ROLE. */
  | { readonly kind: "accepted"; readonly roleChanges: string | undefined }
  | { readonly kind: "rejected"; readonly error: BackendRefused }
  | { readonly kind: "unavailable"; readonly error: unknown };

/** Every role may read the statistics of pg_authid, whose OID is fixed. */
const ROLE_CHANGES_SQL = `SELECT pg_catalog.pg_is_in_recovery(),
  pg_catalog.pg_stat_get_tuples_inserted(1260), pg_catalog.pg_stat_get_tuples_updated(1260)`;

/** Class 28 is invalid authorization. The others are a missing database or CONNECT privilege. */
export const isRejection = (error: unknown): error is BackendRefused =>
  error instanceof BackendRefused && /^(28|3D000|42501)/.test(error.code ?? "");

/** Tries one server after another, until it reaches the primary or is rejected. */
export async function tryLogin(deps: ProbeDeps, url: UrlLogin): Promise<LoginResult> {
  const { user, database } = url;
  const login = { user, database, password: "", applicationName: "pgpool", parameter: "the URL" };
  let result: LoginResult | undefined;
  for (const { id, connect_timeout } of deps.config().backends.filter(isUsed)) {
    const limit = { timeoutMs: connect_timeout, signal: new AbortController().signal };
    try {
      const [[isStandby, ...counts] = []] = await withBackend(deps, id, login, limit, (backend) =>
        queryRows(backend, ROLE_CHANGES_SQL).catch(() => []),
      );
      if (isStandby === "f") return { kind: "accepted", roleChanges: counts.join() };
      result = { kind: "accepted", roleChanges: undefined };
    } catch (error) {
      if (isRejection(error)) return { kind: "rejected", error };
      result ??= { kind: "unavailable", error };
    }
  }
  return result ?? { kind: "unavailable", error: new Error("no server is configured") };
}
