/**
 * Installs PostgreSQL from conda-forge into a cache folder of the user, for a machine that has no
 * PostgreSQL.
 */
import {
  chmodSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readlinkSync,
  rmSync,
  symlinkSync,
} from "node:fs";
import { homedir, userInfo } from "node:os";
import { delimiter, dirname, join } from "node:path";
import { CommandFailure } from "../cli/failure.ts";
import { canRun, runAs } from "./owner.ts";

/** Programs that install packages from conda-forge, the quickest first. */
const installers = ["micromamba", "mamba", "conda"];

/** For root this is outside the home directory, which the server user cannot access. */
export function condaFolder(env: NodeJS.ProcessEnv = process.env): string {
  const { HOME = homedir(), XDG_CACHE_HOME } = env;
  if (userInfo().uid === 0) return "/var/cache/pgpool/postgresql";
  const caches = XDG_CACHE_HOME?.startsWith("/") === true ? XDG_CACHE_HOME : join(HOME, ".cache");
  return join(caches, "pgpool", "postgresql");
}

export function findInstaller({ PATH = "" }: NodeJS.ProcessEnv = process.env): string | undefined {
  const folders = PATH.split(delimiter).filter((folder) => folder !== "");
  return installers.flatMap((name) => folders.map((folder) => join(folder, name))).find(canRun);
}

/**
 * Installs PostgreSQL and makes `folder` a link to it when it is complete. Two processes may do this at
 * the same time. Without `major` it is the newest version.
 *
 * @throws CommandFailure with the last output of the installer
 */
export function installCondaPostgres(
  installer: string,
  folder: string,
  {
    signal,
    major,
  }: { readonly signal?: AbortSignal | undefined; readonly major?: number | undefined },
): Promise<void> {
  const packages = [major === undefined ? "postgresql" : `postgresql=${major}`];
  const hint = "Install PostgreSQL yourself, or set PGBIN to the directory of initdb.";
  return installFromConda(
    installer,
    folder,
    { name: "PostgreSQL", packages, program: "initdb", hint },
    signal,
  );
}

type CondaSoftware = {
  readonly name: string;
  readonly packages: readonly string[];
  /** A program that a complete installation has. */
  readonly program: string;
  readonly hint?: string;
};

/** As `installCondaPostgres`, for any packages. */
export async function installFromConda(
  installer: string,
  folder: string,
  { name: software, packages, program, hint }: CondaSoftware,
  signal?: AbortSignal,
): Promise<void> {
  mkdirSync(dirname(folder), { recursive: true, mode: 0o755 });
  const installDir = mkdtempSync(`${folder}-`);
  try {
    chmodSync(installDir, 0o755);
    const channel = ["--override-channels", "-c", "conda-forge"];
    const argv = [installer, "create", "-y", "-p", installDir, ...channel, ...packages] as const;
    const { uid, gid, username: name } = userInfo();
    const self = { name, uid, gid, switchesUser: false };
    const { exitCode, output } = await runAs(self, argv, { cwd: "/", signal });
    if (exitCode !== 0 || !canRun(join(installDir, "bin", program))) {
      throw new CommandFailure(`${installer} could not install ${software} from conda-forge`, {
        detail: output.trim().split("\n").slice(-5).join(" "),
        hint,
        exitCode: 1,
      });
    }
    link(folder, installDir);
  } catch (error) {
    rmSync(installDir, { recursive: true, force: true });
    throw error;
  }
}

/** If another process created the link first, discards this installation. */
function link(folder: string, installDir: string): void {
  if (!existsSync(folder)) rmSync(folder, { force: true }); // dangling symlink
  try {
    symlinkSync(installDir, folder);
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "EEXIST") throw error;
    if (readlinkSync(folder) !== installDir) rmSync(installDir, { recursive: true, force: true });
  }
}
