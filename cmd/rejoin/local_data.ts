/** Finds data that replication does not copy, and that therefore exists in one data directory only. */
import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { isDatabaseFile } from "../../core/failover/recovery/data_files.ts";
import { entriesOf } from "./files.ts";
import { contentsOf } from "./layout.ts";

/** Of the database OID in a slot's state file. It follows the header and the name. */
const SLOT_DATABASE_OFFSET = 80;

type DatabaseFiles = { readonly unloggedRelations: number; readonly unknownFiles: string[] };

export function scanDatabases(directory: string, major: number): DatabaseFiles {
  const children = (parent: string, pattern: RegExp) =>
    entriesOf(join(directory, parent))
      .filter((name) => pattern.test(name))
      .map((name) => join(parent, name));
  const tablespaces = children("pg_tblspc", /^\d+$/).flatMap((link) =>
    children(link, new RegExp(`^PG_${major}_\\d+$`)),
  );
  const databases = ["base", ...tablespaces].flatMap((parent) => children(parent, /^\d+$/));
  const size = (path: string) =>
    statSync(join(directory, path), { throwIfNoEntry: false })?.size ?? 0;
  let unloggedRelations = 0;
  const unknownFiles: string[] = [];
  for (const database of ["global", ...databases]) {
    for (const name of contentsOf(join(directory, database))) {
      const path = join(database, name);
      if (!isDatabaseFile(name)) unknownFiles.push(path);
      // The initialization fork is the empty state of an unlogged relation.
      else if (name.endsWith("_init") && size(path.replace(/_init$/, "")) > size(path))
        unloggedRelations++;
    }
  }
  return { unloggedRelations, unknownFiles };
}

export function logicalSlotsOf(directory: string): string[] {
  const slots = join(directory, "pg_replslot");
  return entriesOf(slots).filter((name) => {
    const state = join(slots, name, "state");
    if (!existsSync(state)) return false;
    const database = readFileSync(state).subarray(SLOT_DATABASE_OFFSET, SLOT_DATABASE_OFFSET + 4);
    return database.some((byte) => byte !== 0);
  });
}
