/** Tells cluster files, which a standby gets from the primary, from a server's own files. */

const DATA_DIRECTORY = new RegExp(
  `^(${[
    "base|global|PG_VERSION",
    "pg_(commit_ts|dynshmem|logical|multixact|notify|replslot|serial|snapshots)",
    "pg_(stat|stat_tmp|subtrans|tblspc|twophase|wal|xact)",
    "(backup_label|tablespace_map)(\\.old)?|backup_manifest",
    "postmaster\\.pid|promote|\\w+\\.signal|\\.s\\.PGSQL\\..*",
  ].join("|")})$`,
);
const WAL_DIRECTORY =
  /^([0-9A-F]{24}(\.partial|\.[0-9A-F]{8}\.backup)?|[0-9A-F]{8}\.history|archive_status|summaries|RECOVERY(XLOG|HISTORY)|xlogtemp\.\d+)$/;

/**
 * The names of the cluster files in a directory, given relative to the data directory. Undefined if
 * the whole directory belongs to the cluster.
 */
export function clusterNames(directory: string, major: number): RegExp | undefined {
  if (directory === "") return DATA_DIRECTORY;
  if (directory === "pg_wal") return WAL_DIRECTORY;
  if (directory === "pg_tblspc") return /^\d+$/;
  // Clusters of different versions can share a tablespace location.
  if (/^pg_tblspc\/\d+$/.test(directory)) return new RegExp(`^PG_${major}_\\d+$`);
  if (/^(base|pg_tblspc\/\d+\/PG_\w+)$/.test(directory)) return /^(\d+|pgsql_tmp)$/;
  return undefined;
}

/** Whether PostgreSQL itself creates a file of this name in a database directory or in `global`. */
export const isDatabaseFile = (name: string): boolean =>
  /^((t\d+_)?\d+(_(fsm|vm|init))?(\.\d+)?|PG_VERSION|pg_control|pg_filenode\.map(\.tmp)?|pg_internal\.init(\.\d+)?)$/.test(
    name,
  );
