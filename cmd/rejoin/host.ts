/** Chooses the operating system user and the PostgreSQL installation for a data directory. */
import { execFileSync } from "node:child_process";
import { chownSync, mkdirSync, realpathSync, statSync } from "node:fs";
import { delimiter, join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { findAccountSync } from "../cli/account.ts";
import { canRun, serverOwner } from "../setup/owner.ts";
import { majorOf } from "../setup/postgres_finder.ts";
import { entriesOf } from "./files.ts";
import { lastCommandLine } from "./server.ts";

/** Creates the directory if necessary, and returns its real path. Root switches to its owner. */
export function enterAsOwner(path: string): string {
  mkdirSync(path, { recursive: true });
  const directory = realpathSync(path);
  const isRoot = process.geteuid?.() === 0;
  if (isRoot && statSync(directory).uid === 0 && entriesOf(directory).length === 0) {
    const { uid, gid } = serverOwner(undefined);
    chownSync(directory, uid, gid);
  }
  const { uid } = statSync(directory);
  if (uid === 0) {
    throw new RejoinFailed(
      `directory "${directory}" belongs to root, so it is not a data directory`,
    );
  }
  if (uid === process.geteuid?.()) return directory;
  const account = findAccountSync(uid);
  if (!isRoot || !account || !process.setgroups || !process.setgid || !process.setuid) {
    throw new RejoinFailed(`directory "${directory}" belongs to user "${account?.name ?? uid}"`, {
      hint: "Run the command as that user.",
    });
  }
  const ids = (option: string) => execFileSync("id", [option, account.name], { encoding: "utf8" });
  // On Debian, the server reads its TLS key through a supplementary group.
  process.setgroups(ids("-G").split(" ").map(Number));
  process.setgid(Number(ids("-g")));
  process.setuid(uid);
  process.chdir("/");
  Object.assign(process.env, { HOME: account.home });
  return directory;
}

/** Any version is accepted if `major` is undefined. */
export function findBindir(given: string | undefined, directory: string, major?: number): string {
  const { PGBIN = "", PATH = "" } = process.env;
  const candidates =
    given !== undefined
      ? [given]
      : [
          PGBIN,
          lastCommandLine(directory).bindir,
          ...PATH.split(delimiter),
          ...entriesOf("/usr/lib/postgresql").map((name) => `/usr/lib/postgresql/${name}/bin`),
          ...entriesOf("/usr")
            .filter((name) => name.startsWith("pgsql-"))
            .map((name) => `/usr/${name}/bin`),
        ];
  const found = candidates.find(
    (bin) =>
      bin.startsWith("/") &&
      ["postgres", "psql", "pg_basebackup"].every((name) => canRun(join(bin, name))) &&
      (major === undefined || majorOf(bin) === major),
  );
  if (found !== undefined) return found;
  const version = major === undefined ? "" : ` ${major}, the primary's version`;
  throw new RejoinFailed(`could not find the programs of PostgreSQL${version}`, {
    hint: "Set --bindir to the directory that contains postgres, psql and pg_basebackup.",
  });
}
