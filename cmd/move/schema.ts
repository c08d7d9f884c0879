/** Copies roles, databases and schemas with PostgreSQL's programs. */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import type { MoveFacts } from "../../core/move/facts.ts";
import { quoteName } from "../../core/sql/syntax/quoting.ts";
import { entriesOf } from "../rejoin/files.ts";
import { ProgramFailed, Programs } from "../rejoin/programs.ts";
import { canRun } from "../setup/owner.ts";
import { MoveFailed } from "./errors.ts";
import type { Job } from "./job.ts";
import type { Endpoint } from "./session.ts";

const PROGRAMS = ["pg_dump", "pg_dumpall", "pg_restore", "psql"];
/** Dumps are in the server's encoding. This one preserves their bytes. */
const RAW = "latin1";

/** Newest first. pg_dump cannot read a newer server, and its output may not load into an older one. */
export function findDumpPrograms(
  given: string | undefined,
  { source, target }: MoveFacts,
): string[] {
  const { PGBIN = "", PATH = "" } = process.env;
  const packaged = [
    ...entriesOf("/usr/lib/postgresql").map((name) => `/usr/lib/postgresql/${name}/bin`),
    ...entriesOf("/usr").flatMap((name) => (name.startsWith("pgsql-") ? `/usr/${name}/bin` : [])),
  ];
  const found = (given === undefined ? [PGBIN, ...packaged, ...PATH.split(delimiter)] : [given])
    .filter((bin) => bin.startsWith("/") && PROGRAMS.every((name) => canRun(join(bin, name))))
    .map((bin) => ({ bin, major: dumpMajor(bin) }))
    .filter(({ major }) => major >= source.major && major <= Math.max(source.major, target.major))
    .filter(({ major }, at, all) => all.findIndex((each) => each.major === major) === at)
    .toSorted((one, other) => other.major - one.major);
  if (found.length > 0) return found.map(({ bin }) => bin);
  throw new MoveFailed(`could not find the client programs of PostgreSQL ${target.major}`, {
    hint: `Set --bindir to the directory that contains ${PROGRAMS.join(", ")}.`,
  });
}

function dumpMajor(bin: string): number {
  try {
    const version = execFileSync(join(bin, "pg_dump"), ["--version"], { encoding: "utf8" });
    return Number(/\(PostgreSQL\) (\d+)/.exec(version)?.[1]);
  } catch {
    return 0; // Debian's wrapper fails if no version is installed
  }
}

export class SchemaCopier implements Disposable {
  readonly #job: Job;
  readonly #fallbacks: string[];
  #bindir: string;
  readonly #directory = mkdtempSync(join(tmpdir(), "pgpool-move-"));

  constructor(job: Job, [bindir = "", ...fallbacks]: readonly string[]) {
    this.#job = job;
    this.#bindir = bindir;
    this.#fallbacks = fallbacks;
  }

  /** A newer pg_dump may predate the source's minor release, and then dump options that it should omit. */
  async withFallback(copy: () => Promise<void>): Promise<void> {
    try {
      await copy();
    } catch (error) {
      const next = error instanceof MoveFailed ? this.#fallbacks.shift() : undefined;
      this.#job.signal.throwIfAborted();
      if (next === undefined) throw error;
      this.#job.options.print(`${(error as Error).message}; retrying with the programs in ${next}`);
      this.#bindir = next;
      await this.withFallback(copy);
    }
  }

  /** The cause comes first in the error output, before the failed statement. */
  async #run(name: string, args: readonly string[], options = {}): Promise<string[]> {
    const messages: string[] = [];
    const onMessage = (line: string) => messages.push(line);
    try {
      return await new Programs(this.#bindir, this.#job.signal).run(name, args, {
        ...options,
        onMessage,
      });
    } catch (error) {
      if (!(error instanceof ProgramFailed)) throw error;
      const cause = messages.find((line) => /error:/i.test(line)) ?? error.detail;
      throw new MoveFailed(`${join(this.#bindir, name)} failed: ${cause}`, {
        hint: "To use the programs of another version, set --bindir.",
      });
    }
  }

  /** Existing roles keep their passwords and attributes, since one of them is in the target's URL. */
  async copyRoles(existing: readonly string[]): Promise<void> {
    const { source } = this.#job.options;
    const file = join(this.#directory, "roles.sql");
    const database = source.conninfo.get("dbname") ?? "";
    const args = ["--roles-only", "--quote-all-identifiers", "-w", "-l", database, "-f", file];
    await this.#run("pg_dumpall", args, serverOption(source));
    const prefixes = existing
      .map((role) => Buffer.from(quoteName(role)).toString(RAW))
      .flatMap((role) => [`CREATE ROLE ${role};`, `ALTER ROLE ${role} WITH `]);
    // From PostgreSQL 16 on, only the target's own bootstrap superuser is a valid grantor for all roles.
    editLines(file, (line) =>
      prefixes.some((prefix) => line.startsWith(prefix))
        ? ""
        : line.replace(/^(GRANT ".*) GRANTED BY ".*";$/, "$1;"),
    );
    await this.#load(file, ["--single-transaction"]);
  }

  /** Without their grantors, the grants of one membership overwrite each other's options. */
  async mergeMemberships(): Promise<void> {
    const { source, target } = this.#job.options;
    const [from, to] = [await this.#job.session(source), await this.#job.session(target)];
    const grants = await from.column(`SELECT format('GRANT %s TO %s WITH INHERIT %s, SET %s',
        roleid::regrole, member::regrole, bool_or(inherit_option)::text, bool_or(set_option)::text)
      FROM pg_auth_members GROUP BY roleid, member HAVING count(*) > 1`);
    for (const grant of grants) await to.rows(grant);
  }

  /** Also copies the database's settings and privileges. The schema is loaded in one transaction. */
  async copyDatabase(name: string): Promise<void> {
    const { source, target } = this.#job.options;
    const [dump = "", list = "", script = ""] = ["dump", "list", "database.sql"].map((file) =>
      join(this.#directory, file),
    );
    const args = [
      "--schema-only",
      "--create",
      "--no-subscriptions",
      "--quote-all-identifiers",
      "-w",
      "-Fc",
      "-f",
      dump,
    ];
    await this.#run("pg_dump", args, serverOption(source, name));
    const entries = await this.#run("pg_restore", ["--create", "--list", dump]);
    const isOfDatabase = (entry: string) =>
      /^\d+; \d+ \d+ (DATABASE |(ACL|COMMENT) - DATABASE )/.test(entry);
    writeFileSync(list, `${entries.filter(isOfDatabase).join("\n")}\n`);
    await this.#run("pg_restore", ["--create", "-L", list, "-f", script, dump]);
    const exists = (await this.#job.databasesOf(target)).includes(name);
    if (exists) editLines(script, (line) => (line.startsWith("CREATE DATABASE ") ? "" : line));
    await this.#load(script, []);
    await this.#run("pg_restore", ["--single-transaction", "-w", dump], serverOption(target, name));
  }

  async #load(file: string, options: readonly string[]): Promise<void> {
    const args = ["-Xqw", "-v", "ON_ERROR_STOP=1", ...options, "-f", file];
    await this.#run("psql", args, serverOption(this.#job.options.target));
  }

  [Symbol.dispose](): void {
    rmSync(this.#directory, { recursive: true, force: true });
  }
}

/** The programs cannot report a wait for a synchronous standby. The commit of the fence waits instead. */
function serverOption(endpoint: Endpoint, database?: string) {
  const conninfo = new Map(endpoint.conninfo);
  const options = conninfo.get("options") ?? process.env["PGOPTIONS"] ?? "";
  conninfo.set("options", `${options} -c synchronous_commit=local`);
  if (database !== undefined) conninfo.set("dbname", database);
  return { server: { option: "--dbname", conninfo } };
}

function editLines(file: string, edit: (line: string) => string): void {
  writeFileSync(file, readFileSync(file, RAW).split("\n").map(edit).join("\n"), RAW);
}
