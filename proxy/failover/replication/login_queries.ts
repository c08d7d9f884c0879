/** Tests a standby's replication logins from its own host. Requires a superuser and PostgreSQL 13. */

import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  type LoginFailure,
  type LoginScope,
  loginTargets,
} from "../../../core/failover/replication/standby_logins.ts";
import {
  type Conninfo,
  serversOf,
  withServerAddress,
} from "../../../core/failover/servers/conninfo.ts";
import { fencedPrimaryOf } from "../../../core/failover/synchronous/synchronous_fencing.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { probeReplication } from "../promotion/replication_probe.ts";
import { backendAt } from "../servers/backend_lookup.ts";
import { queryConninfo } from "./standby_config.ts";

/** For all logins of one standby, each of which can take 5 s. */
export const LOGIN_TEST_TIMEOUT_MS = 60_000;

export type LoginTest = {
  readonly conninfo: Conninfo;
  readonly target: NodeId;
  readonly failure: LoginFailure | undefined;
};

/** In the order of `loginTargets`. */
export async function testLogins(
  backend: Backend,
  config: Config,
  scope: LoginScope,
): Promise<readonly LoginTest[]> {
  const { node } = backend;
  const own = await queryConninfo(backend);
  if (!own?.size || fencedPrimaryOf(own) !== undefined) return [];
  const [address, alternative] = serversOf(own);
  const upstream =
    address && !alternative ? await backendAt(address, node, config.backends) : undefined;
  const tests: LoginTest[] = [];
  for (const target of loginTargets(config, scope, node, upstream)) {
    const { hostname = "", port = 0 } = config.backends[target] ?? {};
    const conninfo = target === upstream ? own : withServerAddress(own, hostname, port);
    const error = await probeReplication(backend, conninfo);
    // The test needs a WAL sender in addition to the standby's own.
    const isFailed = error !== undefined && !error.includes("max_wal_senders");
    tests.push({ conninfo, target, failure: isFailed ? { node, target, error } : undefined });
  }
  return tests;
}

/** Changes with each reload, and when a replication role is altered, is dropped or expires. */
export async function queryLoginVersion(backend: Backend): Promise<string> {
  const [row = []] = await queryRows(
    backend,
    `SELECT pg_catalog.pg_conf_load_time(), pg_catalog.string_agg(
       pg_catalog.concat(xmin, rolvaliduntil < pg_catalog.now()), ' ' ORDER BY oid)
     FROM pg_catalog.pg_authid WHERE rolreplication OR rolsuper`,
  );
  return row.join(" ");
}
