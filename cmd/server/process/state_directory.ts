/** Finds a directory that survives a reboot, for a pgpool that has no work_dir. */
import { accessSync, constants, lstatSync, mkdirSync, statSync } from "node:fs";
import { isAbsolute, join } from "node:path";
import type { Environment } from "../../../core/config/overrides.ts";
import type { StatusStore } from "../../../proxy/failover/controller.ts";
import { findAccountSync } from "../../cli/account.ts";
import { statusStore } from "./status_store.ts";

/** Creates the first usable one. Undefined if there is none, as on a read-only root without volumes. */
export const openStateDirectory = (env: Environment): string | undefined =>
  candidatesOf(env).find((directory) => isUsable(directory, { create: true }));

/** The first usable one that exists. */
export const findStateDirectory = (env: Environment): string | undefined =>
  candidatesOf(env).find((directory) => isUsable(directory, { create: false }));

/** A file in that directory, which only a write creates. */
export const stateFile = (env: Environment, name: string): Omit<StatusStore, "remove"> => ({
  get path() {
    return join(findStateDirectory(env) ?? "", name);
  },
  read() {
    const directory = findStateDirectory(env);
    return directory === undefined ? undefined : statusStore(join(directory, name)).read();
  },
  write(text) {
    const directory = openStateDirectory(env);
    if (directory === undefined) throw new Error("there is no writable state directory");
    statusStore(join(directory, name)).write(text);
  },
});

function candidatesOf(env: Environment): readonly string[] {
  const { STATE_DIRECTORY, XDG_STATE_HOME, HOME } = env;
  const candidates = [
    [STATE_DIRECTORY?.split(":")[0], "pgpool"],
    [XDG_STATE_HOME, "pgpool"],
    [HOME, ".local/state/pgpool"],
    [findAccountSync()?.home, ".local/state/pgpool"],
  ] as const;
  const own = candidates.flatMap(([base, path]) =>
    base !== undefined && isAbsolute(base) && mayWriteIn(base) ? join(base, path) : [],
  );
  return [...own, `/var/tmp/pgpool-${process.geteuid?.()}`];
}

/** With `sudo -E`, root must not create directories in the home of another user. */
function mayWriteIn(base: string): boolean {
  if (process.geteuid?.() !== 0) return true;
  try {
    return statSync(base).uid === 0;
  } catch {
    return true; // it does not exist yet
  }
}

function isUsable(directory: string, { create }: { readonly create: boolean }): boolean {
  try {
    if (create) mkdirSync(directory, { recursive: true, mode: 0o700 });
    accessSync(directory, constants.W_OK);
    // In /var/tmp, another user could have created the path.
    const stat = lstatSync(directory);
    return stat.isDirectory() && stat.uid === process.geteuid?.();
  } catch {
    return false; // the caller tries the next one
  }
}
