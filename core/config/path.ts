/** Functions for POSIX paths, because core must not import node:path. */

/** The directory part of a path: `.` for a bare name. */
export function directoryOf(file: string): string {
  const slash = file.lastIndexOf("/");
  if (slash < 0) return ".";
  return slash === 0 ? "/" : file.slice(0, slash);
}

/** Resolves `name` against `directory` unless it is absolute. */
export function resolvePath(directory: string, name: string): string {
  if (name.startsWith("/")) return name;
  return directory.endsWith("/") ? directory + name : `${directory}/${name}`;
}
