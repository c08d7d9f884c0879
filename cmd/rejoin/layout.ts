/** Where a server stores its files, and which of them are its own rather than the cluster's. */
import { existsSync, lstatSync, realpathSync, rmdirSync, symlinkSync, unlinkSync } from "node:fs";
import { dirname, join } from "node:path";
import { clusterNames } from "../../core/failover/recovery/data_files.ts";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { attempt, entriesOf, isLink, makeDirectory, readOptional, sync } from "./files.ts";

/** Holds an incomplete copy in each location. Base backups skip names with this prefix. */
export const STAGING = "pgsql_tmp_rejoin";
const LOST_AND_FOUND = "lost+found";

export type Layout = {
  /** The target of the pg_wal link. */
  readonly walDirectory?: string | undefined;
  /** Locations by OID. */
  readonly tablespaces: Readonly<Record<string, string>>;
};

export function layoutOf(directory: string): Layout {
  const links = join(directory, "pg_tblspc");
  const tablespaces = entriesOf(links).flatMap((oid) => {
    const location = linkTarget(join(links, oid));
    return location === undefined ? [] : [[oid, location] as const];
  });
  return {
    walDirectory: linkTarget(join(directory, "pg_wal")),
    tablespaces: Object.fromEntries(tablespaces),
  };
}

function linkTarget(path: string): string | undefined {
  if (!isLink(path)) return undefined;
  if (existsSync(path)) return realpathSync(path);
  throw new RejoinFailed(`the target of symbolic link "${path}" does not exist`, {
    hint: "Mount its volume, or create the directory.",
  });
}

export const linkedLocations = ({ walDirectory, tablespaces }: Layout): string[] => [
  ...(walDirectory === undefined ? [] : [walDirectory]),
  ...Object.values(tablespaces),
];

/** Recreates the links that an interrupted run removed. */
export function restoreLinks(directory: string, { walDirectory, tablespaces }: Layout): void {
  const link = (path: string, target: string) => {
    if (isLink(path) || existsSync(path) || !existsSync(target)) return;
    makeDirectory(dirname(path), 0o700);
    symlinkSync(target, path);
  };
  if (walDirectory !== undefined) link(join(directory, "pg_wal"), walDirectory);
  for (const [oid, location] of Object.entries(tablespaces))
    link(join(directory, "pg_tblspc", oid), location);
}

/** Undefined if the directory has no data. */
export const majorVersionOf = (directory: string): number | undefined =>
  Number.parseInt(readOptional(join(directory, "PG_VERSION")), 10) || undefined;

/** The entries of a directory, except those that a new volume or an abandoned copy has. */
export const contentsOf = (path: string): string[] =>
  entriesOf(path).filter((name) => name !== STAGING && name !== LOST_AND_FOUND);

/** An empty directory may already have its WAL volume. */
export const isEmpty = (directory: string): boolean =>
  contentsOf(directory).every(
    (name) => name === "pg_wal" && contentsOf(join(directory, name)).length === 0,
  );

/** The relative paths of configuration files, logs, dumps and all else that is not the cluster's. */
export function ownFiles(directory: string, major: number, parent = ""): string[] {
  const pattern = clusterNames(parent, major);
  if (pattern === undefined) return [];
  return entriesOf(join(directory, parent))
    .filter((name) => name !== STAGING)
    .flatMap((name) =>
      pattern.test(name) ? ownFiles(directory, major, join(parent, name)) : [join(parent, name)],
    );
}

export const hasOwnFiles = (directory: string, major: number): boolean =>
  contentsOf(directory).some((name) => !clusterNames("", major)?.test(name));

/** Keeps own files, mount points and the pg_wal link. It can be repeated after a crash. */
export function removeClusterFiles(directory: string, major: number, parent = ""): void {
  const pattern = clusterNames(parent, major);
  for (const name of contentsOf(join(directory, parent))) {
    if (pattern?.test(name) === false) continue;
    const child = join(parent, name);
    const path = join(directory, child);
    // A link is followed only where the cluster's files can be told from others.
    const isLocation = isLink(path) && existsSync(path) && clusterNames(child, major) !== undefined;
    const isDirectory = lstatSync(path).isDirectory();
    if (isDirectory || isLocation) removeClusterFiles(directory, major, child);
    if (isDirectory) attempt(() => rmdirSync(path), "ENOTEMPTY", "EEXIST", "EBUSY");
    else if (!isLocation || parent === "pg_tblspc") unlinkSync(path);
  }
  sync(join(directory, parent));
}
