/** Compares the primary's storage locations with this server's. */
import { existsSync, realpathSync } from "node:fs";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import type { Job } from "./job.ts";
import { layoutOf, linkedLocations } from "./layout.ts";
import { isRunning } from "./server.ts";

export type Tablespace = {
  readonly oid: string;
  /** The location on the primary. */
  readonly remote: string;
  /** The location on this server, which is `remote` for a new tablespace. */
  readonly local: string;
  readonly isNew: boolean;
};

/** The primary's tablespaces that have a location of their own. */
export async function listTablespaces({
  programs,
  primary,
  directory,
}: Job): Promise<Tablespace[]> {
  const { tablespaces } = layoutOf(directory);
  const rows = await programs.query(
    primary.conninfo,
    "SELECT oid, pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace",
  );
  return rows
    .filter(([, remote = ""]) => remote.startsWith("/"))
    .map(([oid = "", remote = ""]) => {
      const local = tablespaces[oid] ?? (existsSync(remote) ? realpathSync(remote) : remote);
      return { oid, remote, local, isNew: tablespaces[oid] === undefined };
    });
}

/** A directory that was copied from a primary on this host still has links to the primary's files. */
export async function requireOwnLocations({ programs, primary, directory }: Job): Promise<void> {
  const own = linkedLocations(layoutOf(directory));
  if (own.length === 0) return;
  const path = await programs.value(primary.conninfo, "SHOW data_directory");
  const other = existsSync(path) ? realpathSync(path) : directory;
  if (other === directory || !isRunning(other)) return;
  const shared = linkedLocations(layoutOf(other)).find((location) => own.includes(location));
  if (shared === undefined) return;
  throw new RejoinFailed(`directory "${shared}" is in use by the server in "${other}"`, {
    hint: "Point the links pg_wal and pg_tblspc/* to this server's own directories.",
  });
}
