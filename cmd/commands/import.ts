/** `pgpool import` converts PgBouncer's files to pgpool.conf, pool_hba.conf and pool_passwd. */
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { ConfigError } from "../../core/base/errors.ts";
import {
  fromPgbouncer,
  parseIni,
  passwordFileOf,
  type Sections,
} from "../../core/config/from_pgbouncer.ts";
import { decodeConfText } from "../../core/wire/conf_text.ts";
import { encodeText } from "../../core/wire/text.ts";
import { fileProblem } from "../cli/file_problem.ts";
import { defineCommand } from "../cli/options.ts";

export const importCommand = defineCommand({
  name: "pgpool import",
  brief: "convert a PgBouncer configuration to pgpool.conf, pool_hba.conf and pool_passwd",
  usage: ["[-d DIRECTORY] PGBOUNCER_INI"],
  flags: {
    directory: {
      short: "d",
      arg: "DIRECTORY",
      brief: "output directory (default: the current one)",
    },
    help: { short: "?", brief: "print this help" },
  },
  notes: "Existing files are not overwritten. Unsupported settings are listed.\n",
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, operands, call) {
    const [ini, ...more] = operands;
    if (ini === undefined || more.length > 0) {
      call.err(`${call.program}: expected one pgbouncer.ini file\n`);
      return 2;
    }
    const readRelative = (name: string) => read(resolve(dirname(ini), name));
    const sections = parseIni(read(ini), readRelative);
    const { conf, hba, warnings } = fromPgbouncer(resolveTlsPaths(sections, dirname(ini)));
    const directory = resolve(values.directory ?? ".");
    const [confFile, hbaFile] = [join(directory, "pgpool.conf"), join(directory, "pool_hba.conf")];
    const userlist = authFileOf(sections);
    const files: File[] = [
      { path: confFile, content: encodeText(conf) },
      { path: hbaFile, content: encodeText(hba) },
    ];
    if (userlist !== "") {
      const content = passwordFileOf(readRelative(userlist));
      files.push({ path: join(directory, "pool_passwd"), content, mode: 0o600 });
    }
    const existing = files.find(({ path }) => existsSync(path));
    if (existing !== undefined) throw new ConfigError(`${existing.path} exists already`);
    for (const file of files) {
      write(file);
      call.out(`${file.path} written\n`);
    }
    for (const warning of warnings) call.out(`  * ${warning}\n`);
    call.out(`Review the files, then run: pgpool -f ${confFile} -a ${hbaFile} check --connect\n`);
    return 0;
  },
});

type File = { readonly path: string; readonly content: Uint8Array; readonly mode?: number };

/** pgpool would resolve a relative path against the output directory. */
function resolveTlsPaths(sections: Sections, base: string): Sections {
  const settings = sections.get("pgbouncer")?.map(([name, value]) => {
    const isPath = /_tls_\w+_file$/.test(name) && value !== "";
    return [name, isPath ? resolve(base, value) : value] as const;
  });
  return settings === undefined ? sections : new Map(sections).set("pgbouncer", settings);
}

/** Empty when there is none. */
const authFileOf = (sections: Sections): string =>
  sections.get("pgbouncer")?.findLast(([key]) => key === "auth_file")?.[1] ?? "";

function write({ path, content, mode = 0o666 }: File): void {
  try {
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, content, { mode });
  } catch (error) {
    throw new ConfigError(`could not write "${path}": ${fileProblem(path, error).reason}`, {
      hint: "Specify a writable directory with -d.",
    });
  }
}

function read(path: string): string {
  try {
    return decodeConfText(readFileSync(path));
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    throw new ConfigError(`could not read "${path}": ${reason}`, { hint });
  }
}
