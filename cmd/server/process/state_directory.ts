/** Finds a directory that survives a reboot, for a pgpool that has no work_dir. */
import { accessSync, constants, lstatSync, mkdirSync, statSync } from "node:fs";
import { isAbsolute, join } from "node:path";
import type { Environment } from "../../../core/config/overrides.ts";
import { findAccountSync } from "../../cli/account.ts";

/** Creates the first usable one. Undefined if there is none, as on a read-only root without volumes. */
export function openStateDirectory(env: Environment): string | undefined {
  const { STATE_DIRECTORY, XDG_STATE_HOME, HOME } = env;
  const candidates = [
    [STATE_DIRECTORY?.split(":")[0], "pgpool"],
    [XDG_STATE_HOME, "pgpool"],
    [HOME, ".local/state/pgpool"],
    [findAccountSync()?.home, ".local/state/pgpool"],
  ] as const;
  for (const [base, path] of candidates) {
    if (base !== undefined && isAbsolute(base) && mayWriteIn(base) && tryCreate(join(base, path)))
      return join(base, path);
  }
  const shared = `/var/tmp/pgpool-${process.geteuid?.()}`;
  return tryCreate(shared) ? shared : undefined;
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

function tryCreate(directory: string): boolean {
  try {
    mkdirSync(directory, { recursive: true, mode: 0o700 });
    accessSync(directory, constants.W_OK);
    // In /var/tmp, another user could have created the path.
    const stat = lstatSync(directory);
    return stat.isDirectory() && stat.uid === process.geteuid?.();
  } catch {
    return false; // the caller tries the next one
  }
}
