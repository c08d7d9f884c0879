/** `pgpool import` converts PgBouncer's configuration files to pgpool's. */
import { readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { ConfigError } from "../../core/base/errors.ts";
import { convertPgbouncer } from "../../core/config/from_pgbouncer/convert.ts";
import { importedFiles } from "../../core/config/from_pgbouncer/output.ts";
import { createFiles } from "../cli/create_files.ts";
import { describeFailure } from "../cli/failure.ts";
import { fileProblem } from "../cli/file_problem.ts";
import { configSource } from "../cli/load_config.ts";
import { defineCommand } from "../cli/options.ts";

export const importCommand = defineCommand({
  name: "pgpool import",
  brief: "convert a PgBouncer configuration to pgpool's configuration files",
  usage: ["[-d DIRECTORY] PGBOUNCER_INI"],
  flags: {
    directory: {
      short: "d",
      arg: "DIRECTORY",
      brief: "output directory (default: the current one)",
    },
    help: { short: "?", brief: "print this help" },
  },
  notes: `Settings that cannot be converted exactly are listed. Nothing is written if an access or
encryption restriction cannot be kept, or if one of the files exists.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, operands, call) {
    const { program } = call;
    const [ini, ...more] = operands;
    if (ini === undefined || more.length > 0) {
      call.err(`${program}: expected one pgbouncer.ini file\n`);
      return 2;
    }
    requireReadable(ini);
    const { file, readFile } = configSource(resolve(ini));
    const conversion = convertPgbouncer({ file, readFile });
    if (conversion.configErrors.length > 0) {
      const format = { program, debug: false, now: new Date(), pid: process.pid };
      for (const error of conversion.configErrors)
        call.err(describeFailure(error, { ...format, style: "plain" }).text);
      throw new ConfigError("no files were written");
    }
    if (!conversion.pools.some(({ section }) => section === "databases")) {
      throw new ConfigError(`there is no database in [databases] of "${ini}"`, {
        hint: 'Add an entry such as "* = host=localhost".',
      });
    }
    const directory = resolve(values.directory ?? ".");
    const files = importedFiles(conversion);
    createFiles(directory, files, modeOf);
    for (const name of Object.keys(files)) call.out(`${join(directory, name)} written\n`);
    for (const { message, context } of conversion.warnings)
      call.out(`  * ${message}\n${context === undefined ? "" : `    ${context}\n`}`);
    const configFile = join(directory, "pgpool.conf");
    call.out(`Review the files, then run: pgpool -f ${configFile} check --connect\n`);
    return 0;
  },
});

/** Only files with passwords are private, since the server may run as another user. */
const modeOf = (name: string, text: string): number =>
  name === "pool_passwd" || /password=|ldapbindpasswd/.test(text) ? 0o600 : 0o666;

function requireReadable(path: string): void {
  try {
    readFileSync(path);
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    throw new ConfigError(`could not read "${path}": ${reason}`, { hint });
  }
}
