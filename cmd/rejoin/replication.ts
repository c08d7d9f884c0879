/** The standby's replication settings, and their counterparts on the primary. */
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import {
  type Conninfo,
  formatConninfo,
  parseConninfo,
  withDefaultDbname,
  withServerAddress,
} from "../../core/failover/servers/conninfo.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import { nameInPgpool, type Primary } from "./find_primary.ts";
import { errorOutput, type Programs } from "./programs.ts";
import type { Server } from "./server.ts";

export type Overrides = {
  readonly applicationName: string | undefined;
  readonly slot: string | undefined;
  readonly port: number | undefined;
};

export type Replication = {
  readonly conninfo: Conninfo;
  readonly name: string;
  /** Empty for none. */
  readonly slot: string;
  /** The server already has these settings. */
  readonly isCurrent: boolean;
};

/** PostgreSQL's application_name for a standby without one. */
export const DEFAULT_NAME = "walreceiver";

/** As after a promotion, an existing primary_conninfo keeps its credentials and options. */
export async function chooseReplication(
  programs: Programs,
  primary: Primary,
  server: Server,
  overrides: Overrides,
): Promise<Replication> {
  const setting = (name: string) => server.setting(name);
  const own: Conninfo = parseConninfo(await setting("primary_conninfo")) ?? new Map();
  const ownSlot = await setting("primary_slot_name");
  const ownPort = Number(await setting("port")) || primary.port;
  const { slot = ownSlot, port = ownPort } = overrides;
  const name =
    overrides.applicationName ||
    own.get("application_name") ||
    (await nameInPgpool(programs, primary, port)) ||
    (await setting("cluster_name")) ||
    DEFAULT_NAME;
  const login =
    own.size > 0
      ? await withWorkingPassword(
          programs,
          withServerAddress(own, primary.host, primary.port),
          primary,
        )
      : primary.conninfo;
  const syncsSlots = primary.major >= 17 && (await setting("sync_replication_slots")) === "on";
  const dbname = syncsSlots ? primary.conninfo.get("dbname") : undefined;
  const conninfo = new Map(withDefaultDbname(login, dbname)).set("application_name", name);
  const isCurrent =
    formatConninfo(conninfo) === formatConninfo(own) && slot === ownSlot && port === ownPort;
  return { conninfo, name, slot, isCurrent };
}

/** The stored password may have been changed since this server last was a standby. */
async function withWorkingPassword(
  programs: Programs,
  own: Conninfo,
  { conninfo: given }: Primary,
): Promise<Conninfo> {
  const password = given.get("password");
  if (!password || !own.has("password") || own.get("user") !== given.get("user")) return own;
  return await identifySystem(programs, own).then(
    () => own,
    () => new Map(own).set("password", password),
  );
}

const identifySystem = (programs: Programs, conninfo: Conninfo) =>
  programs.query(replicationLogin(conninfo).set("replication", "true"), "IDENTIFY_SYSTEM");

/** Like the WAL receiver, looks up the password file entry for the database "replication". */
export const replicationLogin = (conninfo: Conninfo): Map<string, string> =>
  new Map(conninfo).set("dbname", "replication");

export async function testReplicationLogin(
  programs: Programs,
  { conninfo }: Replication,
): Promise<void> {
  await identifySystem(programs, conninfo).catch((error: unknown) => {
    throw new RejoinFailed("could not open a replication connection to the primary", {
      detail: errorOutput(error),
      hint: "Check the primary's pg_hba.conf, and this server's primary_conninfo if it has one.",
    });
  });
}

/** An invalidated slot is replaced. */
export async function createSlot(
  programs: Programs,
  primary: Primary,
  slot: string,
): Promise<void> {
  const existing = `FROM pg_catalog.pg_replication_slots WHERE slot_name = ${literal(slot)} AND slot_type = 'physical'`;
  await programs.query(
    primary.conninfo,
    `SELECT pg_catalog.pg_drop_replication_slot(slot_name) ${existing} AND restart_lsn IS NULL AND NOT active;
     SELECT pg_catalog.pg_create_physical_replication_slot(${literal(slot)}, true)
     WHERE NOT EXISTS (SELECT ${existing})`,
  );
}

/** The process IDs of the WAL senders that stream to standbys of this name. */
export async function walSenders(
  programs: Programs,
  primary: Primary,
  name: string,
): Promise<readonly string[]> {
  const sql = `SELECT pid FROM pg_catalog.pg_stat_replication
    WHERE application_name = ${literal(name)} AND state = 'streaming'`;
  return (await programs.query(primary.conninfo, sql)).flat();
}
