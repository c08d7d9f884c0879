/** Identifies a connection's role and database by OID, since a name can be reused. */
import { AuthenticationFailed } from "../../core/base/errors.ts";
import type { ClusterState } from "../../core/base/state.ts";
import { serverIdSql } from "../../core/failover/servers/timeline.ts";
import type { Backend } from "./backend.ts";
import { queryRow } from "./backend_query.ts";

export type LoginIdentity = {
  /** OIDs are comparable only within one scope: restoring a dump changes them. */
  readonly scope: string;
  /** They are also comparable on one running server, even if one database hides the system identifier. */
  readonly serverId: string | undefined;
  readonly role: string;
  readonly database: string;
  /** The `role` setting at login, if any. */
  readonly initialRole: string | undefined;
};

/** An OID, or else the login name. A proxy in front of the server may map that name to another role. */
export type Role = number | string;

export type ReplacedObject = "role" | "database";

const systemIdSql = "(pg_catalog.pg_control_system()).system_identifier";

const identitySql = (scope: string): string =>
  `SELECT ${scope}, usesysid, datid, pg_catalog.current_setting('role')
     FROM pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid())`;

/** For a new connection. Undefined if the query fails. */
export async function queryLoginIdentity(
  backend: Backend,
  { mode }: Pick<ClusterState, "mode">,
): Promise<LoginIdentity | undefined> {
  let row = await queryRow(backend, identitySql(systemIdSql));
  // Some cloud services do not allow pg_control_system().
  if (row === undefined && !backend.closed && !backend.refusesReads)
    row = await queryRow(backend, identitySql(serverIdSql));
  const [system, role, database, setting] = row ?? [];
  if (system === undefined || role === undefined || database === undefined) return undefined;
  // In other modes, clones share a system identifier but assign their own OIDs.
  const scope = mode === "streaming_replication" ? system : `${system}/${backend.node}`;
  const initialRole = setting === "none" ? undefined : setting;
  return { scope, serverId: backend.serverId, role, database, initialRole };
}

/** The object whose name is known to have different OIDs in the two logins. */
export function replacedObject(
  before: LoginIdentity | undefined,
  after: LoginIdentity | undefined,
): ReplacedObject | undefined {
  if (before === undefined || after === undefined) return undefined;
  const isSameServer = before.serverId !== undefined && before.serverId === after.serverId;
  if (!isSameServer && before.scope !== after.scope) return undefined;
  return (["role", "database"] as const).find((object) => before[object] !== after[object]);
}

/** A lagging standby may still have a replaced role or database, or a revoked default role. */
export const conflictsWithPrimary = (
  standby: LoginIdentity | undefined,
  primary: LoginIdentity | undefined,
): boolean =>
  standby !== undefined &&
  primary !== undefined &&
  (replacedObject(primary, standby) !== undefined ||
    (standby.initialRole !== undefined && standby.initialRole !== primary.initialRole));

const INVALID_AUTHORIZATION = "28000";

/** Terminates a session, which must not continue as another role or in another database. */
export class IdentityReplaced extends AuthenticationFailed {
  constructor(object: ReplacedObject, names: { readonly user: string; readonly database: string }) {
    const name = object === "role" ? names.user : names.database;
    super(`terminating connection because ${object} "${name}" was replaced`, {
      sqlstate: INVALID_AUTHORIZATION,
      detail: `The ${object} of this session was dropped or renamed, and another one has its name.`,
      hint: "Connect again.",
    });
  }
}

export const identityConflict = ({ node }: Backend): AuthenticationFailed =>
  new AuthenticationFailed(
    `the role or database on DB node ${node} differs from that of the pool`,
    {
      sqlstate: INVALID_AUTHORIZATION,
    },
  );
