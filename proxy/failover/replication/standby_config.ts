/** Reads and changes a standby's replication settings and a server's slots. Each change is verified. */
import { setTimeout } from "node:timers/promises";
import type { NodeId } from "../../../core/base/state.ts";
import type { UpstreamRole } from "../../../core/failover/replication/observed_cluster.ts";
import {
  type Conninfo,
  formatConninfo,
  parseConninfo,
  withServerAddress,
} from "../../../core/failover/servers/conninfo.ts";
import { fencedHost } from "../../../core/failover/synchronous/synchronous_fencing.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import type { Address } from "../servers/backend_lookup.ts";

const RELOAD_POLL_MS = 5;
const RELOAD_TIMEOUT_MS = 2000;
/** Stored in postgresql.auto.conf and read from there, so that it needs no reload. */
const ROLE_SETTING = "pgpool.upstream_role";

/** Returns undefined for a primary. */
export async function queryConninfo(backend: Backend): Promise<Conninfo | undefined> {
  const [row] = await queryRows(
    backend,
    "SELECT pg_catalog.current_setting('primary_conninfo') WHERE pg_catalog.pg_is_in_recovery()",
  );
  if (row === undefined) return undefined;
  const conninfo = parseConninfo(row[0] ?? "");
  if (conninfo === undefined) throw new Error("could not parse its primary_conninfo");
  return conninfo;
}

/** Monitoring roles can read pg_stat_statements, which would show the password. */
const UNTRACKED_SQL = `SELECT pg_catalog.set_config(name, 'off', false) FROM pg_catalog.pg_settings
  WHERE name = 'pg_stat_statements.track_utility' AND pg_catalog.current_setting('is_superuser')::bool`;

export async function setConninfo(backend: Backend, conninfo: Conninfo): Promise<void> {
  if (conninfo.has("password")) await queryRows(backend, UNTRACKED_SQL);
  await alterSystem(backend, "primary_conninfo", formatConninfo(conninfo));
}

/** Changes a setting, reloads the configuration and waits for the new value. */
export async function alterSystem(backend: Backend, name: string, value: string): Promise<void> {
  await queryRows(backend, `ALTER SYSTEM SET ${name} = ${literal(value)}`);
  if (name === "primary_conninfo" && backend.major === 12)
    throw new Error("before PostgreSQL 13 it needs a restart to follow");
  await queryRows(backend, "SELECT pg_catalog.pg_reload_conf()");
  const deadline = performance.now() + RELOAD_TIMEOUT_MS;
  for (;;) {
    const [row] = await queryRows(backend, `SELECT pg_catalog.current_setting('${name}')`);
    if (row?.[0] === value) return;
    if (performance.now() >= deadline)
      throw new Error(
        `the new ${name} has no effect: it is set on the command line, or a configuration file has an error`,
      );
    await setTimeout(RELOAD_POLL_MS);
  }
}

/** Durably disconnects a standby from `lost`. Its walreceiver exits asynchronously. */
export async function disconnect(backend: Backend, lost: NodeId, port: number): Promise<void> {
  const conninfo = await queryConninfo(backend);
  if (conninfo !== undefined)
    await setConninfo(backend, withServerAddress(conninfo, fencedHost(lost), port));
}

export type RecordedRole = {
  readonly role: UpstreamRole;
  /** The role applies only to this server, so an operator's change of primary_conninfo voids it. */
  readonly upstream: Address;
};

/** Requires a superuser. */
export async function queryRole(backend: Backend): Promise<RecordedRole | undefined> {
  const [row] = await queryRows(
    backend,
    `SELECT setting FROM pg_catalog.pg_file_settings WHERE name = '${ROLE_SETTING}' ORDER BY seqno DESC LIMIT 1`,
  );
  const [, role, host = "", port] = /^(primary|cascade) (.*):(\d+)$/.exec(row?.[0] ?? "") ?? [];
  return role === undefined
    ? undefined
    : { role: role as UpstreamRole, upstream: { host, port: Number(port) } };
}

export async function setRole(backend: Backend, { role, upstream }: RecordedRole): Promise<void> {
  const value = literal(`${role} ${upstream.host}:${upstream.port}`);
  // Before PostgreSQL 17, ALTER SYSTEM accepts only custom settings that the session knows.
  await queryRows(backend, `SET ${ROLE_SETTING} = ''`);
  await queryRows(backend, `ALTER SYSTEM SET ${ROLE_SETTING} = ${value}`);
}

export async function createSlot(
  backend: Backend,
  name: string,
  reservesWal = true,
): Promise<void> {
  await queryRows(
    backend,
    `SELECT pg_catalog.pg_create_physical_replication_slot(${literal(name)}, ${reservesWal})
     WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = ${literal(name)})`,
  );
}
