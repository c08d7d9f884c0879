/**
 * `pgpool install` creates or updates the layout that scripts for Pgpool-II expect: bin/, etc/ and
 * share/pgpool-II/, and the licenses in share/doc/pgpool/. In etc/ it writes only `.sample` files.
 */
import {
  chmodSync,
  copyFileSync,
  lstatSync,
  mkdirSync,
  readlinkSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { join, resolve } from "node:path";
import { versionLine } from "../../core/base/version.ts";
import { classicNames } from "../cli/classic_names.ts";
import { CommandFailure } from "../cli/failure.ts";
import { type Command, defineCommand, usageError } from "../cli/options.ts";
import { executablePath, isCompiled } from "../cli/self.ts";

const flags = {
  prefix: { arg: "DIR", brief: "installation directory; created if missing" },
  pgbouncer: { brief: "also create the link pgbouncer, which takes PgBouncer's command line" },
  help: { short: "h", brief: "print this help" },
} as const;

export const installCommand: Command<typeof flags> = defineCommand({
  name: "install",
  brief: "install into DIR/bin (also as DIR/sbin), DIR/etc and DIR/share/pgpool-II",
  usage: ["--prefix DIR [--pgbouncer]"],
  flags,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(values, operands, call) {
    const [extra] = operands;
    if (extra !== undefined)
      return usageError(installCommand, call, `unexpected argument "${extra}"`);
    if (values.prefix === undefined) return usageError(installCommand, call, "--prefix is missing");
    if (!isCompiled) {
      throw new CommandFailure("only the compiled binary can install itself", {
        hint: "Run `npm run build`, then `dist/pgpool install --prefix DIR`.",
        exitCode: 1,
      });
    }
    const { sampleFiles, scriptSamples } = await import("./samples.ts");
    const { licenseFiles } = await import("./license_files.ts");
    const prefix = resolve(values.prefix);
    try {
      const links = values.pgbouncer ? [...classicNames, "pgbouncer"] : classicNames;
      installFiles(prefix, executablePath(), sampleFiles(), scriptSamples(), links);
      const doc = join(prefix, "share", "doc", "pgpool");
      mkdirSync(doc, { recursive: true });
      for (const [name, text] of Object.entries(licenseFiles)) replaceText(join(doc, name), text);
    } catch (error) {
      if (error instanceof CommandFailure) throw error;
      throw new CommandFailure(`could not install into ${prefix}`, {
        detail: error instanceof Error ? error.message : String(error),
        exitCode: 1,
        cause: error,
      });
    }
    call.out(`installed ${versionLine} in ${prefix}\n`);
    return 0;
  },
});

/** File contents by name. */
type TextFiles = Readonly<Record<string, string>>;

/**
 * Creates the directories, copies `binary` and writes the samples. Safe while the old binary runs.
 */
export function installFiles(
  prefix: string,
  binary: string,
  samples: TextFiles,
  scripts: TextFiles = {},
  links: readonly string[] = classicNames,
): void {
  const bin = join(prefix, "bin");
  const etc = join(prefix, "etc");
  const share = join(prefix, "share", "pgpool-II");
  for (const name of links) rejectForeignFile(join(bin, name));
  for (const dir of [bin, etc, share]) mkdirSync(dir, { recursive: true });
  copyBinary(binary, join(bin, "pgpool"));
  for (const name of links) link(join(bin, name));
  link(join(prefix, "sbin"), "bin"); // Debian's scripts expect some programs in sbin
  for (const [name, text] of Object.entries(samples)) replaceText(join(etc, name), text);
  for (const [name, text] of Object.entries(scripts)) replaceText(join(etc, name), text, 0o755);
  replaceText(join(share, "README"), shareReadme);
  replaceText(join(share, "insert_lock.sql"), insertLockSql);
}

/**
 * Idempotent psql script for each database that serializes INSERTs with row locks
 * (core/sql/rewrite/insert_lock.ts).
 */
const insertLockSql = `-- The rows of this table stand for tables with serial columns. With insert_lock = on, in native
-- replication and snapshot isolation, INSERTs into one of them take turns by its row. Without this
-- table they lock their whole table.
BEGIN;
CREATE SCHEMA IF NOT EXISTS pgpool_catalog;
CREATE TABLE IF NOT EXISTS pgpool_catalog.insert_lock (reloid oid PRIMARY KEY);
INSERT INTO pgpool_catalog.insert_lock VALUES (0) ON CONFLICT DO NOTHING;
GRANT USAGE ON SCHEMA pgpool_catalog TO PUBLIC;
GRANT SELECT, INSERT, UPDATE ON pgpool_catalog.insert_lock TO PUBLIC;
COMMIT;
`;

const shareReadme = `SQL files for the PostgreSQL servers, as in Pgpool-II's share/pgpool-II.
\`pgpool install\` overwrites them.
`;

/** Refuses to replace a program of another installation. */
function rejectForeignFile(path: string): void {
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found === undefined || (found.isSymbolicLink() && readlinkSync(path) === "pgpool")) return;
  throw new CommandFailure(`${path} exists and is not a link to pgpool`, {
    hint: "Choose another prefix, or remove that file first.",
    exitCode: 1,
  });
}

function copyBinary(from: string, to: string): void {
  const [source, target] = [statSync(from), statSync(to, { throwIfNoEntry: false })];
  if (target?.ino === source.ino && target.dev === source.dev) return;
  replace(to, (temporary) => {
    copyFileSync(from, temporary);
    chmodSync(temporary, 0o755);
  });
}

function link(path: string, to = "pgpool"): void {
  if (lstatSync(path, { throwIfNoEntry: false }) === undefined) symlinkSync(to, path);
}

function replaceText(path: string, text: string, mode = 0o644): void {
  replace(path, (temporary) => {
    writeFileSync(temporary, text);
    chmodSync(temporary, mode);
  });
}

/**
 * Replaces atomically, so that readers see no partial file and a running binary is not overwritten.
 */
function replace(path: string, write: (temporary: string) => void): void {
  const temporary = `${path}.new.${process.pid}`;
  try {
    write(temporary);
    renameSync(temporary, path);
  } finally {
    rmSync(temporary, { force: true });
  }
}
