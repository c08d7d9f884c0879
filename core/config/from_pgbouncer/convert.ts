/**
 * Converts a PgBouncer configuration, for `pgpool import` and for serving it directly. Each setting is
 * converted exactly or reported. An access or encryption restriction that cannot be kept is an error.
 */

import { ConfigError } from "../../base/errors.ts";
import type { ConfigMessage, ReadFile, Setting } from "../conf_file.ts";
import { directoryOf, resolvePath } from "../path.ts";
import {
  type IniFile,
  type IniSetting,
  parseIni,
  parseOptions,
  readRelative,
} from "../pools/ini.ts";
import { POOLS_SECTIONS } from "../pools/pools_file.ts";
import { readSetting } from "../settings.ts";
import { convertEntries } from "./entries.ts";
import { convertAccess } from "./hba.ts";
import { NEVER_RESET, PGBOUNCER_SETTINGS } from "./settings.ts";
import { Source } from "./source.ts";
import { parseUserlist, passwordFileOf } from "./userlist.ts";

export type Conversion = {
  /** Every [pgbouncer] setting as written, or its default. */
  readonly general: ReadonlyMap<string, string>;
  /** pgpool parameters with their locations in pgbouncer.ini. A default has line 0. */
  readonly settings: readonly Setting[];
  /** The lines of the pools file. */
  readonly pools: readonly IniSetting[];
  /** The contents of pool_hba.conf, pool_ident.conf and pool_passwd. */
  readonly hba: string;
  readonly ident: string;
  readonly passwords: string;
  /** The source of `passwords`. With auth_user, it may not exist yet. */
  readonly authFile: string | undefined;
  readonly warnings: readonly ConfigMessage[];
  /** If there are any, the rest is incomplete and must not be served. */
  readonly configErrors: readonly ConfigError[];
};

type Input = {
  /** The absolute path of pgbouncer.ini. */
  readonly file: string;
  readonly readFile: ReadFile;
  /** [pgbouncer] settings that take precedence over the file. */
  readonly overrides?: readonly Setting[] | undefined;
};

export function convertPgbouncer({ file, readFile, overrides = [] }: Input): Conversion {
  const ini = parseIni(file, readFile, ["pgbouncer", ...POOLS_SECTIONS]);
  const source = new Source(file, readFile);
  assignGeneral(ini, source);
  for (const line of overrides) source.assign(line);
  const entries = ini.settings.filter(({ section }) => section !== "pgbouncer");
  const { server, pools } = convertEntries(entries, source);
  const files = { pools, ...convertAccess(source), ...convertPasswords(source, pools) };
  const settings = [...server, ...convertSettings(source)];
  const configErrors = [...ini.configErrors, ...source.configErrors];
  if (!ini.isRead)
    configErrors.push(new ConfigError(`could not open configuration file "${file}"`));
  return { general: source.texts, settings, ...files, warnings: source.warnings, configErrors };
}

/** In PgBouncer, every [pgbouncer] heading restores the defaults. */
function assignGeneral({ settings, sections }: IniFile, source: Source): void {
  const lastHeading = sections.get("pgbouncer") ?? 0;
  for (const [index, line] of settings.entries()) {
    if (line.section !== "pgbouncer") continue;
    if (index >= lastHeading || NEVER_RESET.has(line.name)) source.assign(line);
    else
      source.warn(
        line,
        `${line.name} is ignored: as in PgBouncer, a later [pgbouncer] heading resets it`,
      );
  }
}

function convertSettings(source: Source): readonly Setting[] {
  const settings: Setting[] = [];
  const differentDefaults: string[] = [];
  for (const [name, { convert, initial }] of PGBOUNCER_SETTINGS) {
    const [line, at] = [source.lineOf(name), source.locationOf(name)];
    const subject = `${name} = ${line?.value ?? initial}`.trimEnd();
    const parameters = convert(source.get(name), {
      isSet: line !== undefined,
      get: (other) => source.get(other),
      warn: (difference) =>
        line ? source.warn(at, `${subject}: ${difference}`) : differentDefaults.push(name),
      refuse: (cause, hint) => source.fail(at, `cannot convert ${subject}: ${cause}`, hint),
    });
    for (const [parameter, value] of Object.entries(parameters)) {
      const setting = { name: parameter, value, ...at };
      source.attempt(at, () => readSetting(setting));
      settings.push(setting);
    }
  }
  if (differentDefaults.length > 0) {
    const message = `PgBouncer's defaults do not apply for ${differentDefaults.sort().join(", ")}`;
    source.warnings.push({ severity: "LOG", message });
  }
  return settings;
}

function convertPasswords(
  source: Source,
  pools: readonly IniSetting[],
): Pick<Conversion, "passwords" | "authFile"> {
  const isUnused = ["any", "pam"].includes(source.get("auth_type"));
  const path = source.get("auth_file");
  if (isUnused || path === "") return { passwords: "", authFile: undefined };
  const hasAuthUser =
    source.get("auth_user") !== "" || pools.some((line) => parseOptions(line).has("auth_user"));
  if (hasAuthUser && readRelative(path, source.file, source.readFile) === undefined) {
    const message = `could not read auth_file "${path}"; passwords are looked up with auth_query`;
    source.warn(source.locationOf("auth_file"), message);
    return { passwords: "", authFile: resolvePath(directoryOf(source.file), path) };
  }
  const userlist = source.read("auth_file");
  if (userlist === undefined) return { passwords: "", authFile: undefined };
  const { file, text } = userlist;
  const line = parseUserlist(text).invalidLine;
  if (line !== undefined) {
    const message = 'expected "user" "password"; as in PgBouncer, the rest of the file is ignored';
    source.warn({ file, line }, message);
  }
  return { passwords: passwordFileOf(text), authFile: file };
}
