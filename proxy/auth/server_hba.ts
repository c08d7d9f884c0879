/** Reads a server's pg_hba.conf, and finds the rule for a direct connection. */

import type { HbaRule } from "../../core/auth/hba.ts";
import type { HbaRules } from "../../core/auth/hba_index.ts";
import {
  type HbaClient,
  type HostLookup,
  type LocalInterface,
  matchHba,
} from "../../core/auth/hba_match.ts";
import {
  isLoopback,
  remoteInterfaceOf,
  type ServerHbaRow,
  serverHbaRules,
} from "../../core/auth/server_hba.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";
import { fromHex, literal, SET_READ_COMMITTED } from "../server/internal_sql.ts";

const QUERY_TIMEOUT_MS = 10_000;

/** As it applies to one user. */
export type ServerHba = {
  readonly rules: HbaRules;
  /** All roles of which the user is a member. */
  readonly roles: readonly string[];
  readonly interfaces: readonly LocalInterface[];
  readonly acceptsTcp: boolean;
  readonly acceptsTls: boolean;
};

/** Runs a query for one value on a connection whose startup settings a client may have chosen. */
export async function queryValue(backend: Backend, sql: string): Promise<string | undefined> {
  const setup = `${SET_READ_COMMITTED}; SET LOCAL search_path = pg_catalog, pg_temp`;
  return (await queryRows(backend, `${setup}; ${sql}`, QUERY_TIMEOUT_MS))[0]?.[0];
}

const MAY_READ_SQL = `SELECT has_table_privilege('pg_hba_file_rules', 'SELECT')
  AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE')`;

const rulesSql = (user: string): string => `WITH RECURSIVE roles(oid) AS (
    SELECT oid FROM pg_roles WHERE rolname = ${literal(user)}
    UNION SELECT roleid FROM pg_auth_members JOIN roles ON member = roles.oid)
  SELECT encode(convert_to(json_build_object(
    'rows', ARRAY(SELECT r FROM pg_hba_file_rules r WHERE error IS NULL),
    'roles', ARRAY(SELECT pg_get_userbyid(oid) FROM roles),
    'acceptsTcp', current_setting('listen_addresses') <> '',
    'acceptsTls', current_setting('ssl')::bool)::text, 'UTF8'), 'hex')`;

type RulesResult = Omit<ServerHba, "rules" | "interfaces"> & { readonly rows: ServerHbaRow[] };

/** Undefined if the connection's role may not read the file. */
export async function readServerHba(
  backend: Backend,
  user: string,
  ownInterfaces: readonly LocalInterface[],
): Promise<ServerHba | undefined> {
  if ((await queryValue(backend, MAY_READ_SQL)) !== "t") return undefined;
  const json = fromHex((await queryValue(backend, rulesSql(user))) ?? "");
  const { rows, ...rest } = JSON.parse(json) as RulesResult;
  const { peer } = backend.conn;
  const isRemote =
    peer.kind === "tcp" &&
    !isLoopback(peer.host) &&
    !ownInterfaces.some(({ address }) => address === peer.host);
  const interfaces = isRemote ? [remoteInterfaceOf(peer.host, ownInterfaces)] : ownInterfaces;
  return { ...rest, rules: serverHbaRules(rows, isRemote), interfaces };
}

/** Undefined if no rule matches. */
export async function findServerRule(
  { rules, roles, interfaces }: ServerHba,
  client: Omit<HbaClient, "interfaces">,
  resolve: (lookup: HostLookup) => Promise<readonly string[]>,
): Promise<HbaRule | undefined> {
  const matching = matchHba(rules, { ...client, interfaces });
  let step = matching.next();
  while (!step.done)
    step = matching.next(step.value.kind === "roles" ? roles : await resolve(step.value));
  return step.value.kind === "rule" ? step.value.rule : undefined;
}
