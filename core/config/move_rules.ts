/** Decides whether a reload may send writes to another server. */

import type { Lineage } from "../base/state.ts";
import { resolvePool } from "./pools/resolve.ts";
import type { Config } from "./schema.ts";

export type Login = { readonly database: string; readonly user: string };

/** The databases and roles that accept logins. */
export type LoginCatalog = {
  readonly databases: ReadonlySet<string>;
  readonly roles: ReadonlySet<string>;
};

export type ServerFacts = {
  readonly serverId: string | undefined;
  readonly inRecovery: boolean;
  readonly lineage: Lineage | undefined;
  readonly catalog: LoginCatalog;
};

export type ServerReport =
  | ({ readonly kind: "queried" } & ServerFacts)
  /** `rejected`: the server is running, but pgpool cannot log in. */
  | { readonly kind: "rejected" | "unreachable"; readonly reason: string };

/** Whether replacing the only server could leave committed writes behind on it. */
export function needsPause(old: ServerReport, next: ServerReport, wasUsed: boolean): boolean {
  // An address that no client could use is being corrected.
  if (old.kind !== "queried") return old.kind === "rejected" && wasUsed;
  if (next.kind !== "queried") return true;
  if (old.inRecovery || next.inRecovery) return false;
  if (old.serverId !== undefined && old.serverId === next.serverId) return false;
  // A copy of the data directory has the same system identifier, but only a promotion starts a timeline.
  return !(
    old.lineage !== undefined &&
    old.lineage.systemIdentifier === next.lineage?.systemIdentifier &&
    old.lineage.timeline < next.lineage.timeline
  );
}

/** The database and role of a client on the cluster. Undefined if it uses another server. */
export function serverLoginOf(config: Config, client: Login): Login | undefined {
  const pool = resolvePool(config, client);
  return pool && !pool.server ? { database: pool.dbname, user: pool.user } : undefined;
}

type Side = { readonly config: Config; readonly catalog: LoginCatalog };

/** One sentence for each database or role that clients would lose. */
export function missingLogins(
  clients: readonly Login[],
  old: Omit<Side, "catalog"> & { readonly catalog: LoginCatalog | undefined },
  next: Side,
): readonly string[] {
  const problems = clients.flatMap((client) => {
    const [before, after] = [serverLoginOf(old.config, client), serverLoginOf(next.config, client)];
    // A pool can outlive its database or role.
    const isObsolete = before && old.catalog && problemsOf(before, old.catalog).length > 0;
    return after === undefined || isObsolete ? [] : problemsOf(after, next.catalog);
  });
  return [...new Set(problems)];
}

const problemsOf = ({ database, user }: Login, { databases, roles }: LoginCatalog): string[] => [
  ...(databases.has(database)
    ? []
    : [`Database "${database}" is in use, but does not exist or accept connections there.`]),
  ...(roles.has(user)
    ? []
    : [`Role "${user}" is in use, but does not exist or cannot log in there.`]),
];
